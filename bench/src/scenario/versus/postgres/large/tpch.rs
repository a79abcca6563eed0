//! The suite `tpch`: the 22 queries of TPC-H with the specification's validation parameters. The data and the query
//! templates come from the `tpchgen` crate. The results are not comparable with published TPC-H results.

use tpchgen::generators::{
    CustomerGenerator, LineItemGenerator, NationGenerator, OrderGenerator, PartGenerator, PartSuppGenerator,
    RegionGenerator, SupplierGenerator,
};
use tpchgen::q_and_a::queries;

use super::{Kind, Step};

/// The indexes on foreign keys, which the specification allows. Without the first, PostgreSQL scans `lineitem` for each
/// row of Q17 and Q20.
const INDEXES: &str = "\
    CREATE INDEX ON lineitem (l_partkey, l_suppkey); CREATE INDEX ON orders (o_custkey); \
    CREATE INDEX ON partsupp (ps_suppkey); CREATE INDEX ON customer (c_nationkey); \
    CREATE INDEX ON supplier (s_nationkey)";

/// For each query, its parameters (section 2.4), and a suffix with its row limit or a key that makes its order total.
const QUERIES: [(&str, &str); 22] = [
    ("90", ""),
    ("15|BRASS|EUROPE", " LIMIT 100"),
    ("BUILDING|1995-03-15", " LIMIT 10"),
    ("1993-07-01", ""),
    ("ASIA|1994-01-01", ""),
    ("1994-01-01|0.06|24", ""),
    ("FRANCE|GERMANY", ""),
    ("BRAZIL|AMERICA|ECONOMY ANODIZED STEEL", ""),
    ("green", ""),
    ("1993-10-01", " LIMIT 20"),
    ("GERMANY|FRACTION", ", ps_partkey"),
    ("MAIL|SHIP|1994-01-01", ""),
    ("special|requests", ""),
    ("1995-09-01", ""),
    ("1996-01-01", ""),
    ("Brand#45|MEDIUM POLISHED|49|14|23|45|19|3|36|9", ""),
    ("Brand#23|MED BOX", ""),
    ("300", " LIMIT 100"),
    ("Brand#12|Brand#23|Brand#34|1|10|20", ""),
    ("forest|1994-01-01|CANADA", ""),
    ("SAUDI ARABIA", " LIMIT 100"),
    ("13|31|23|29|30|18|17", ""),
];

/// Returns the steps for the scale factor `scale`, at which 1 is about a gigabyte.
pub(super) fn steps(scale: f64) -> Vec<Step> {
    let mut steps = vec![
        Step::new("create_tables", Kind::Setup, include_str!("tpch.sql")),
        Step::copy("load_region", Kind::Setup, "region", RegionGenerator::new(scale, 1, 1)),
        Step::copy("load_nation", Kind::Setup, "nation", NationGenerator::new(scale, 1, 1)),
        Step::copy("load_part", Kind::Setup, "part", PartGenerator::new(scale, 1, 1)),
        Step::copy("load_supplier", Kind::Setup, "supplier", SupplierGenerator::new(scale, 1, 1)),
        Step::copy("load_partsupp", Kind::Setup, "partsupp", PartSuppGenerator::new(scale, 1, 1)),
        Step::copy("load_customer", Kind::Setup, "customer", CustomerGenerator::new(scale, 1, 1)),
        Step::copy("load_orders", Kind::Setup, "orders", OrderGenerator::new(scale, 1, 1)),
        Step::copy("load_lineitem", Kind::Setup, "lineitem", LineItemGenerator::new(scale, 1, 1)),
        Step::new("create_indexes", Kind::Setup, INDEXES),
        Step::new("analyze_all", Kind::Setup, "VACUUM ANALYZE"),
    ];
    steps.extend((1..=QUERIES.len()).map(|number| Step::new(format!("q{number}"), Kind::Query, query(number, scale))));
    steps
}

fn query(number: usize, scale: f64) -> String {
    let (parameters, suffix) = QUERIES[number - 1];
    let template = queries::query(number as i32).expect("TPC-H has 22 queries");
    let statements: Vec<&str> = template.split(';').collect();
    let mut text = match number {
        // PostgreSQL has no precision for days.
        1 => statements[0].replace("day (3)", "day"),
        // This is the specification's variant with WITH in place of a view, so that no schema change is measured.
        15 => {
            let definition = statements[0].replacen("create view", "with", 1).replacen(") as", ") as (", 1);
            format!("{definition}){}", statements[1]).replace("revenue:s", "revenue")
        }
        _ => statements[0].to_owned(),
    };
    let parameters = parameters.replace("FRACTION", &format!("{:.10}", 0.0001 / scale));
    // The last comes first, because `:1` is a prefix of `:10`.
    for (position, value) in parameters.split('|').collect::<Vec<_>>().into_iter().enumerate().rev() {
        text = text.replace(&format!(":{}", position + 1), value);
    }
    text + suffix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_query_is_one_statement_without_placeholders() {
        for number in 1..=QUERIES.len() {
            let text = query(number, 0.1);
            assert!(!text.contains([':', ';']) && text.matches('(').count() == text.matches(')').count(), "{text}");
        }
        assert!(query(11, 0.1).contains("* 0.0010000000") && query(16, 0.1).contains("3, 36, 9)"));
    }
}
