use super::*;

fn canonical(name: &str, value: &str) -> Result<String, String> {
    Assignment::set(name, value).map(|assignment| assignment.value.unwrap()).map_err(|error| error.to_string())
}

#[test]
fn defaults_are_valid_and_agree_with_their_users() {
    for setting in SETTINGS {
        assert_eq!(canonical(setting.name, &setting.default_value()), Ok(setting.default_value()));
    }
    assert!(SETTINGS.is_sorted_by(|a, b| a.name < b.name));
    assert_eq!(ClusterSettings::default().placement(), flotilla_placement::Settings::default());
    assert_eq!(ClusterSettings::default().range(), flotilla_types::RangeSettings::DEFAULT);
}

#[test]
fn values_are_stored_exactly_in_canonical_form() {
    let cases = [
        ("gc.ttl", "1h 30min", "90m"),
        ("gc.ttl", "2160h", "90d"),
        ("consistency_check.interval", "1500ms", "1s 500ms"),
        ("range.max_size", "1.5 MiB", "1536KiB"),
        ("range.max_size", "64MB", "64MB"),
        ("range.max_size", "65537", "65537B"),
        ("placement.balance_leaders", "OFF", "false"),
    ];
    for (name, given, stored) in cases {
        assert_eq!(canonical(name, given).unwrap(), stored);
        assert_eq!(canonical(name, stored).unwrap(), stored);
    }
}

#[test]
fn errors_say_what_is_allowed() {
    let error = |name, value| canonical(name, value).unwrap_err();
    assert_eq!(error("gc.ttl", "3m"), "invalid value '3m' for gc.ttl: the allowed range is 4m to 3650d");
    assert_eq!(error("gc.ttl", "4"), "invalid value '4' for gc.ttl: expected a duration such as 90s, 10m or 4h");
    assert_eq!(error("gc_ttl", "4h"), "unknown setting 'gc_ttl': did you mean 'gc.ttl'?");
    assert_eq!(error("dead-after", "1m"), "unknown setting 'dead-after': did you mean 'placement.dead_after'?");
    assert_eq!(error("colour", "red"), "unknown setting 'colour': `flotilla settings ls` lists all settings");
}

#[test]
fn a_record_of_a_newer_version_is_read_and_preserved() {
    let stored = r#"{"version":2,"values":{"future.setting":"x","range.max_size":"64GiB"}}"#;
    let mut overrides: Overrides = serde_json::from_str(stored).unwrap();
    assert_eq!(overrides.resolve().unwrap().range().range_max_bytes, 64 << 30);
    let reset = Assignment::reset("range.max_size").unwrap();
    let change = overrides.assign(&reset, 0, NodeId(1)).unwrap();
    assert_eq!((change.old.as_str(), change.new.as_str(), change.reset), ("64GiB", "256MiB", true));
    assert_eq!(overrides.assign(&reset, 0, NodeId(1)), None);
    assert_eq!(serde_json::to_string(&overrides).unwrap(), r#"{"version":3,"values":{"future.setting":"x"}}"#);
}

#[test]
fn an_unreadable_value_does_not_fall_back_to_the_default() {
    let overrides: Overrides = serde_json::from_str(r#"{"version":1,"values":{"gc.ttl":"forever"}}"#).unwrap();
    assert!(matches!(overrides.resolve(), Err(SystemError::Corrupt { .. })));
}

#[test]
fn the_reference_lists_every_setting() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let reference = std::fs::read_to_string("../../docs/reference/settings.md").unwrap();
    let section = reference.split("\n## ").find(|section| section.starts_with("All settings")).unwrap();
    let documented: Vec<_> = section.split("\n- ").skip(1).map(words).collect();
    let entry = |setting: &Setting| {
        let bounds = setting.bounds().map(|bounds| format!(", {bounds}")).unwrap_or_default();
        let (name, type_name, default) = (setting.name, setting.type_name, setting.default_value());
        format!("`{name}` ({type_name}{bounds}, default `{default}`): {}", setting.description())
    };
    assert_eq!(documented, SETTINGS.iter().map(entry).collect::<Vec<_>>());
}
