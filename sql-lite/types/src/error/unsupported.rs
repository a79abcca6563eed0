//! The names of PostgreSQL's built-in objects that Flotilla lacks.
//!
//! They are consulted only after a lookup has failed. A name in these lists is reported as an unsupported feature
//! (SQLSTATE 0A000), and any other name as undefined, so that a user can tell a missing feature from a typo.

use super::SqlError;

/// A kind of built-in object.
#[derive(Clone, Copy)]
pub enum BuiltIn {
    Function,
}

impl BuiltIn {
    /// Returns the error for a `name` that Flotilla does not have, or `None` if PostgreSQL does not have it either.
    pub fn unsupported(self, name: &str) -> Option<SqlError> {
        let (kind, patterns) = match self {
            Self::Function if name.starts_with('@') => ("operator", FUNCTIONS),
            Self::Function => ("function", FUNCTIONS),
        };
        let matches =
            |pattern: &str| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start));
        patterns.split(' ').any(matches).then(|| SqlError::unsupported(format_args!("the {kind} {name}")))
    }
}

const FUNCTIONS: &str = "\
    @? @@ acosd area armor array_to_tsvector asind atan2d atand bit_count box brin_* center circle convert cosd cotd \
    cursor_to_xml* database_to_xml* datemultirange daterange dearmor decrypt decrypt_iv diagonal \
    diameter encrypt encrypt_iv get_current_ts_config hash* height inet_* int4multirange int4range \
    int8multirange int8range is_normalized isclosed isempty isopen json_populate_* json_to_tsvector jsonb_contain* \
    jsonb_exists* jsonb_path_* jsonb_populate_* jsonb_set_lax jsonb_to_tsvector line lo_* loread lower_inc lower_inf \
    lowrite lseg \
    multirange network_* normalize npoints nummultirange numnode numrange path pclose pg_* pgp_* phraseto_tsquery \
    plainto_tsquery point polygon popen query_to_xml* querytree radius range_agg range_intersect_agg range_merge \
    schema_to_xml* set_bit setweight sind slope strip table_to_xml* tand to_ascii to_tsquery to_tsvector ts_* \
    tsmultirange tsquery_phrase tsrange tstzmultirange tstzrange tsvector_to_array unistr upper_inc upper_inf \
    websearch_to_tsquery width xml* xpath*";
