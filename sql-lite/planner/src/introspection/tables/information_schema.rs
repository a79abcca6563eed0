//! The views of `information_schema`.
//!
//! A column has the base type of its domain, as clients see it in a result. `pg_attribute` shows the domain.

use super::{Columns, no_rows};
use crate::introspection::information_schema::{objects, privileges, routines, server, usage};
use crate::introspection::{VirtualTable, user_types};

const ROUTINE_GRANTS: Columns = columns! {
    grantor grantee specific_catalog specific_schema specific_name routine_catalog routine_schema routine_name: NAME,
    privilege_type: VARCHAR, is_grantable: YES_OR_NO,
};

const MEMBERSHIPS: Columns = columns! {
    grantee role_name: NAME, is_grantable: YES_OR_NO,
};

const TABLE_GRANTS: Columns = columns! {
    grantor grantee table_catalog table_schema table_name: NAME, privilege_type: VARCHAR, is_grantable
    with_hierarchy: YES_OR_NO,
};

const COLUMN_GRANTS: Columns = columns! {
    grantor grantee table_catalog table_schema table_name column_name: NAME, privilege_type: VARCHAR,
    is_grantable: YES_OR_NO,
};

const USAGE_GRANTS: Columns = columns! {
    grantor grantee object_catalog object_schema object_name: NAME, object_type privilege_type: VARCHAR,
    is_grantable: YES_OR_NO,
};

const TYPE_GRANTS: Columns = columns! {
    grantor grantee udt_catalog udt_schema udt_name: NAME, privilege_type: VARCHAR, is_grantable: YES_OR_NO,
};

pub(super) const TABLES: &[VirtualTable] = tables! {
    INFORMATION_SCHEMA:
    13227 information_schema_catalog_name = server::information_schema_catalog_name { catalog_name: NAME }
    13250 character_sets = server::character_sets {
        character_set_catalog character_set_schema character_set_name character_repertoire form_of_use
        default_collate_catalog default_collate_schema default_collate_name: NAME,
    }
    13265 collations = server::collations {
        collation_catalog collation_schema collation_name: NAME, pad_attribute: VARCHAR,
    }
    13270 collation_character_set_applicability = server::collation_character_set_applicability {
        collation_catalog collation_schema collation_name character_set_catalog character_set_schema
        character_set_name: NAME,
    }
    13396 sql_implementation_info = server::sql_implementation_info {
        implementation_info_id implementation_info_name: VARCHAR, integer_value: INT4, character_value
        comments: VARCHAR,
    }
    13406 sql_sizing = server::sql_sizing {
        sizing_id: INT4, sizing_name: VARCHAR, supported_value: INT4, comments: VARCHAR,
    }
    13391 sql_features = no_rows {
        feature_id feature_name sub_feature_id sub_feature_name: VARCHAR, is_supported: YES_OR_NO, is_verified_by
        comments: VARCHAR,
    }
    13401 sql_parts = no_rows {
        feature_id feature_name: VARCHAR, is_supported: YES_OR_NO, is_verified_by comments: VARCHAR,
    }

    13382 schemata = objects::schemata {
        catalog_name schema_name schema_owner default_character_set_catalog default_character_set_schema
        default_character_set_name: NAME, sql_path: VARCHAR,
    }
    13425 tables = objects::tables [table_name: Name in table_schema] {
        table_catalog table_schema table_name: NAME, table_type: VARCHAR, self_referencing_column_name: NAME,
        reference_generation: VARCHAR, user_defined_type_catalog user_defined_type_schema user_defined_type_name: NAME,
        is_insertable_into is_typed: YES_OR_NO, commit_action: VARCHAR,
    }
    13295 columns = objects::columns [table_name: Name in table_schema] {
        table_catalog table_schema table_name column_name: NAME, ordinal_position: INT4, column_default: VARCHAR,
        is_nullable: YES_OR_NO, data_type: VARCHAR, character_maximum_length character_octet_length numeric_precision
        numeric_precision_radix numeric_scale datetime_precision: INT4, interval_type: VARCHAR,
        interval_precision: INT4, character_set_catalog character_set_schema character_set_name collation_catalog
        collation_schema collation_name domain_catalog domain_schema domain_name udt_catalog udt_schema udt_name
        scope_catalog scope_schema scope_name: NAME, maximum_cardinality: INT4, dtd_identifier: NAME,
        is_self_referencing is_identity: YES_OR_NO, identity_generation identity_start identity_increment
        identity_maximum identity_minimum: VARCHAR, identity_cycle: YES_OR_NO, is_generated
        generation_expression: VARCHAR, is_updatable: YES_OR_NO,
    }
    13483 views = objects::views [table_name: Name in table_schema] {
        table_catalog table_schema table_name: NAME, view_definition check_option: VARCHAR, is_updatable
        is_insertable_into is_trigger_updatable is_trigger_deletable is_trigger_insertable_into: YES_OR_NO,
    }
    13386 sequences = objects::sequences [sequence_name: Name in sequence_schema] {
        sequence_catalog sequence_schema sequence_name: NAME, data_type: VARCHAR, numeric_precision
        numeric_precision_radix numeric_scale: INT4, start_value minimum_value maximum_value increment: VARCHAR,
        cycle_option: YES_OR_NO,
    }
    13493 element_types = usage::element_types [object_name: Name in object_schema] {
        object_catalog object_schema object_name: NAME, object_type: VARCHAR, collection_type_identifier: NAME,
        data_type: VARCHAR, character_maximum_length character_octet_length: INT4, character_set_catalog
        character_set_schema character_set_name collation_catalog collation_schema collation_name: NAME,
        numeric_precision numeric_precision_radix numeric_scale datetime_precision: INT4, interval_type: VARCHAR,
        interval_precision: INT4, domain_default: VARCHAR, udt_catalog udt_schema udt_name scope_catalog scope_schema
        scope_name: NAME, maximum_cardinality: INT4, dtd_identifier: NAME,
    }
    13488 data_type_privileges = usage::data_type_privileges [object_name: Name in object_schema] {
        object_catalog object_schema object_name: NAME, object_type: VARCHAR, dtd_identifier: NAME,
    }
    13275 column_column_usage = usage::column_column_usage [table_name: Name in table_schema] {
        table_catalog table_schema table_name column_name dependent_column: NAME,
    }
    13290 column_udt_usage = usage::column_udt_usage [table_name: Name in table_schema] {
        udt_catalog udt_schema udt_name table_catalog table_schema table_name column_name: NAME,
    }
    13478 view_table_usage = usage::view_table_usage [view_name: Name in view_schema] {
        view_catalog view_schema view_name table_catalog table_schema table_name: NAME,
    }
    13468 view_column_usage = usage::view_column_usage [view_name: Name in view_schema] {
        view_catalog view_schema view_name table_catalog table_schema table_name column_name: NAME,
    }
    13473 view_routine_usage = no_rows {
        table_catalog table_schema table_name specific_catalog specific_schema specific_name: NAME,
    }

    13411 table_constraints = objects::table_constraints [
        table_name: Name in table_schema | constraint_schema,
        constraint_name: ConstraintName in table_schema | constraint_schema,
    ] {
        constraint_catalog constraint_schema constraint_name table_catalog table_schema table_name: NAME,
        constraint_type: VARCHAR, is_deferrable initially_deferred enforced nulls_distinct: YES_OR_NO,
    }
    13329 key_column_usage = objects::key_column_usage [
        table_name: Name in table_schema | constraint_schema,
        constraint_name: ConstraintName in table_schema | constraint_schema,
    ] {
        constraint_catalog constraint_schema constraint_name table_catalog table_schema table_name column_name: NAME,
        ordinal_position position_in_unique_constraint: INT4,
    }
    13339 referential_constraints = objects::referential_constraints [
        constraint_name: ConstraintName in constraint_schema,
        unique_constraint_name: UsedIndex in unique_constraint_schema,
    ] {
        constraint_catalog constraint_schema constraint_name unique_constraint_catalog unique_constraint_schema
        unique_constraint_name: NAME, match_option update_rule delete_rule: VARCHAR,
    }
    13260 check_constraints = user_types::check_constraints as ByObject [
        constraint_name: ConstraintName in constraint_schema,
    ] {
        constraint_catalog constraint_schema constraint_name: NAME, check_clause: VARCHAR,
    }
    13300 constraint_column_usage = objects::constraint_column_usage [
        constraint_name: ConstraintName in constraint_schema,
        table_name: ReferencedName in table_schema,
    ] {
        table_catalog table_schema table_name column_name constraint_catalog constraint_schema constraint_name: NAME,
    }
    13305 constraint_table_usage = objects::constraint_table_usage [
        constraint_name: ConstraintName in constraint_schema,
        table_name: ReferencedName in table_schema,
    ] {
        table_catalog table_schema table_name constraint_catalog constraint_schema constraint_name: NAME,
    }
    13255 check_constraint_routine_usage = no_rows {
        constraint_catalog constraint_schema constraint_name specific_catalog specific_schema specific_name: NAME,
    }

    13320 domains = user_types::domains as ByType [domain_name: TypeName in domain_schema] {
        domain_catalog domain_schema domain_name: NAME, data_type: VARCHAR, character_maximum_length
        character_octet_length: INT4, character_set_catalog character_set_schema character_set_name collation_catalog
        collation_schema collation_name: NAME, numeric_precision numeric_precision_radix numeric_scale
        datetime_precision: INT4, interval_type: VARCHAR, interval_precision: INT4, domain_default: VARCHAR, udt_catalog
        udt_schema udt_name scope_catalog scope_schema scope_name: NAME, maximum_cardinality: INT4,
        dtd_identifier: NAME,
    }
    13310 domain_constraints = user_types::domain_constraints as ByType [domain_name: TypeName in domain_schema] {
        constraint_catalog constraint_schema constraint_name domain_catalog domain_schema domain_name: NAME,
        is_deferrable initially_deferred: YES_OR_NO,
    }
    13315 domain_udt_usage = user_types::domain_udt_usage as ByType [domain_name: TypeName in domain_schema] {
        udt_catalog udt_schema udt_name domain_catalog domain_schema domain_name: NAME,
    }
    13280 column_domain_usage = user_types::column_domain_usage [table_name: Name in table_schema] {
        domain_catalog domain_schema domain_name table_catalog table_schema table_name column_name: NAME,
    }

    13377 routines = routines::routines {
        specific_catalog specific_schema specific_name routine_catalog routine_schema routine_name: NAME,
        routine_type: VARCHAR, module_catalog module_schema module_name udt_catalog udt_schema udt_name: NAME,
        data_type: VARCHAR, character_maximum_length character_octet_length: INT4, character_set_catalog
        character_set_schema character_set_name collation_catalog collation_schema collation_name: NAME,
        numeric_precision numeric_precision_radix numeric_scale datetime_precision: INT4, interval_type: VARCHAR,
        interval_precision: INT4, type_udt_catalog type_udt_schema type_udt_name scope_catalog scope_schema
        scope_name: NAME, maximum_cardinality: INT4, dtd_identifier: NAME, routine_body routine_definition external_name
        external_language parameter_style: VARCHAR, is_deterministic: YES_OR_NO, sql_data_access: VARCHAR,
        is_null_call: YES_OR_NO, sql_path: VARCHAR, schema_level_routine: YES_OR_NO, max_dynamic_result_sets: INT4,
        is_user_defined_cast is_implicitly_invocable: YES_OR_NO, security_type: VARCHAR, to_sql_specific_catalog
        to_sql_specific_schema to_sql_specific_name: NAME, as_locator: YES_OR_NO, created last_altered: TIMESTAMPTZ,
        new_savepoint_level is_udt_dependent: YES_OR_NO, result_cast_from_data_type: VARCHAR,
        result_cast_as_locator: YES_OR_NO, result_cast_char_max_length result_cast_char_octet_length: INT4,
        result_cast_char_set_catalog result_cast_char_set_schema result_cast_char_set_name result_cast_collation_catalog
        result_cast_collation_schema result_cast_collation_name: NAME, result_cast_numeric_precision
        result_cast_numeric_precision_radix result_cast_numeric_scale result_cast_datetime_precision: INT4,
        result_cast_interval_type: VARCHAR, result_cast_interval_precision: INT4, result_cast_type_udt_catalog
        result_cast_type_udt_schema result_cast_type_udt_name result_cast_scope_catalog result_cast_scope_schema
        result_cast_scope_name: NAME, result_cast_maximum_cardinality: INT4, result_cast_dtd_identifier: NAME,
    }
    13334 parameters = routines::parameters {
        specific_catalog specific_schema specific_name: NAME, ordinal_position: INT4, parameter_mode: VARCHAR, is_result
        as_locator: YES_OR_NO, parameter_name: NAME, data_type: VARCHAR, character_maximum_length
        character_octet_length: INT4, character_set_catalog character_set_schema character_set_name collation_catalog
        collation_schema collation_name: NAME, numeric_precision numeric_precision_radix numeric_scale
        datetime_precision: INT4, interval_type: VARCHAR, interval_precision: INT4, udt_catalog udt_schema udt_name
        scope_catalog scope_schema scope_name: NAME, maximum_cardinality: INT4, dtd_identifier: NAME,
        parameter_default: VARCHAR,
    }
    13353 routine_privileges = routines::routine_privileges { ..ROUTINE_GRANTS }
    13358 role_routine_grants = routines::role_routine_grants { ..ROUTINE_GRANTS }

    13325 enabled_roles = privileges::enabled_roles { role_name: NAME }
    13236 applicable_roles = privileges::applicable_roles { ..MEMBERSHIPS }
    13241 administrable_role_authorizations = privileges::administrable_role_authorizations { ..MEMBERSHIPS }
    13416 table_privileges = privileges::table_privileges [table_name: Name in table_schema] { ..TABLE_GRANTS }
    13421 role_table_grants = privileges::role_table_grants [table_name: Name in table_schema] { ..TABLE_GRANTS }
    13285 column_privileges = privileges::column_privileges [table_name: Name in table_schema] { ..COLUMN_GRANTS }
    13344 role_column_grants = privileges::role_column_grants [table_name: Name in table_schema] { ..COLUMN_GRANTS }
    13454 usage_privileges = privileges::usage_privileges { ..USAGE_GRANTS }
    13459 role_usage_grants = privileges::role_usage_grants { ..USAGE_GRANTS }
    13445 udt_privileges = privileges::udt_privileges [udt_name: Name in udt_schema] { ..TYPE_GRANTS }
    13450 role_udt_grants = privileges::role_udt_grants [udt_name: Name in udt_schema] { ..TYPE_GRANTS }

    // Composite types, user-defined functions and triggers
    13245 attributes = no_rows {
        udt_catalog udt_schema udt_name attribute_name: NAME, ordinal_position: INT4, attribute_default: VARCHAR,
        is_nullable: YES_OR_NO, data_type: VARCHAR, character_maximum_length character_octet_length: INT4,
        character_set_catalog character_set_schema character_set_name collation_catalog collation_schema
        collation_name: NAME, numeric_precision numeric_precision_radix numeric_scale datetime_precision: INT4,
        interval_type: VARCHAR, interval_precision: INT4, attribute_udt_catalog attribute_udt_schema attribute_udt_name
        scope_catalog scope_schema scope_name: NAME, maximum_cardinality: INT4, dtd_identifier: NAME,
        is_derived_reference_attribute: YES_OR_NO,
    }
    13463 user_defined_types = no_rows {
        user_defined_type_catalog user_defined_type_schema user_defined_type_name: NAME,
        user_defined_type_category: VARCHAR, is_instantiable is_final: YES_OR_NO, ordering_form
        ordering_category: VARCHAR, ordering_routine_catalog ordering_routine_schema ordering_routine_name: NAME,
        reference_type data_type: VARCHAR, character_maximum_length character_octet_length: INT4, character_set_catalog
        character_set_schema character_set_name collation_catalog collation_schema collation_name: NAME,
        numeric_precision numeric_precision_radix numeric_scale datetime_precision: INT4, interval_type: VARCHAR,
        interval_precision: INT4, source_dtd_identifier ref_dtd_identifier: NAME,
    }
    13348 routine_column_usage = no_rows {
        specific_catalog specific_schema specific_name routine_catalog routine_schema routine_name table_catalog
        table_schema table_name column_name: NAME,
    }
    13362 routine_routine_usage = no_rows {
        specific_catalog specific_schema specific_name routine_catalog routine_schema routine_name: NAME,
    }
    13367 routine_sequence_usage = no_rows {
        specific_catalog specific_schema specific_name routine_catalog routine_schema routine_name sequence_catalog
        sequence_schema sequence_name: NAME,
    }
    13372 routine_table_usage = no_rows {
        specific_catalog specific_schema specific_name routine_catalog routine_schema routine_name table_catalog
        table_schema table_name: NAME,
    }
    13430 transforms = no_rows {
        udt_catalog udt_schema udt_name specific_catalog specific_schema specific_name group_name: NAME,
        transform_type: VARCHAR,
    }
    13440 triggers = no_rows {
        trigger_catalog trigger_schema trigger_name: NAME, event_manipulation: VARCHAR, event_object_catalog
        event_object_schema event_object_table: NAME, action_order: INT4, action_condition action_statement
        action_orientation action_timing: VARCHAR, action_reference_old_table action_reference_new_table
        action_reference_old_row action_reference_new_row: NAME, created: TIMESTAMPTZ,
    }
    13435 triggered_update_columns = no_rows {
        trigger_catalog trigger_schema trigger_name event_object_catalog event_object_schema event_object_table
        event_object_column: NAME,
    }

    // Foreign data
    13515 foreign_data_wrappers = no_rows {
        foreign_data_wrapper_catalog foreign_data_wrapper_name authorization_identifier: NAME, library_name
        foreign_data_wrapper_language: VARCHAR,
    }
    13511 foreign_data_wrapper_options = no_rows {
        foreign_data_wrapper_catalog foreign_data_wrapper_name option_name: NAME, option_value: VARCHAR,
    }
    13528 foreign_servers = no_rows {
        foreign_server_catalog foreign_server_name foreign_data_wrapper_catalog foreign_data_wrapper_name: NAME,
        foreign_server_type foreign_server_version: VARCHAR, authorization_identifier: NAME,
    }
    13524 foreign_server_options = no_rows {
        foreign_server_catalog foreign_server_name option_name: NAME, option_value: VARCHAR,
    }
    13541 foreign_tables = no_rows {
        foreign_table_catalog foreign_table_schema foreign_table_name foreign_server_catalog foreign_server_name: NAME,
    }
    13537 foreign_table_options = no_rows {
        foreign_table_catalog foreign_table_schema foreign_table_name option_name: NAME, option_value: VARCHAR,
    }
    13503 column_options = no_rows {
        table_catalog table_schema table_name column_name option_name: NAME, option_value: VARCHAR,
    }
    13555 user_mappings = no_rows { authorization_identifier foreign_server_catalog foreign_server_name: NAME }
    13550 user_mapping_options = no_rows {
        authorization_identifier foreign_server_catalog foreign_server_name option_name: NAME, option_value: VARCHAR,
    }
    13507 _pg_foreign_data_wrappers = no_rows {
        oid fdwowner: OID, fdwoptions: [TEXT], foreign_data_wrapper_catalog foreign_data_wrapper_name
        authorization_identifier: NAME, foreign_data_wrapper_language: VARCHAR,
    }
    13519 _pg_foreign_servers = no_rows {
        oid: OID, srvoptions: [TEXT], foreign_server_catalog foreign_server_name foreign_data_wrapper_catalog
        foreign_data_wrapper_name: NAME, foreign_server_type foreign_server_version: VARCHAR,
        authorization_identifier: NAME,
    }
    13532 _pg_foreign_tables = no_rows {
        foreign_table_catalog foreign_table_schema foreign_table_name: NAME, ftoptions: [TEXT], foreign_server_catalog
        foreign_server_name authorization_identifier: NAME,
    }
    13498 _pg_foreign_table_columns = no_rows { nspname relname attname: NAME, attfdwoptions: [TEXT] }
    13545 _pg_user_mappings = no_rows {
        oid: OID, umoptions: [TEXT], umuser: OID, authorization_identifier foreign_server_catalog foreign_server_name
        srvowner: NAME,
    }
};
