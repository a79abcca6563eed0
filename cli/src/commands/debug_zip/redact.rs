//! Replaces keys, names and free text. Nothing here searches text for confidential parts: a string is either known to
//! be safe because of the field that it comes from, or it is replaced entirely.

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_security::pseudonym::Pseudonyms;
use flotilla_types::{Key, Keyspace, keys};

const REDACTED: &str = "<redacted>";
/// The labels of metrics whose values are constants, ids or localities.
const SAFE_LABELS: &str = "class component datacenter direction file from kind le locality membership method node \
                           outcome path peer port queue reason result state step to version";
/// The fields of log lines that hold only constants, ids, counts, durations or the addresses of nodes.
const SAFE_LOG_FIELDS: &str = "address after allowed attempts audit_lines backoff boot class cluster connections \
                               driver elapsed epoch failed first_ranges free last_failure lines location operation \
                               paused peer peers port range ranges replica replicas request_id requested \
                               slowest_attempt store suppressed term thread txn uuid version via waited";

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

/// Redacts the contents of one archive. The secret of its pseudonyms is random, and is not stored anywhere.
#[derive(Clone)]
pub(super) struct Redactor(Option<Pseudonyms>);

impl Redactor {
    pub(super) fn new() -> Self {
        Self(Some(Pseudonyms::new(rand::random())))
    }

    /// Returns a redactor that changes nothing.
    pub(super) const fn disabled() -> Self {
        Self(None)
    }

    pub(super) const fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Formats a logical key as its keyspace and a pseudonym. Keys of all keyspaces are replaced: addressing records
    /// contain application keys, and system keys contain names.
    pub(super) fn key(&self, key: &Bytes) -> String {
        let key = Key::new(key.clone());
        let Some(pseudonyms) = self.0.as_ref().filter(|_| !is_keyspace_boundary(&key)) else {
            return format!("{key:#}");
        };
        let keyspace = match key.keyspace() {
            Keyspace::Meta1 => "meta1",
            Keyspace::Meta2 => "meta2",
            Keyspace::System => "system",
            Keyspace::Sql => "sql",
            Keyspace::Coordination => "coordination",
            Keyspace::Etcd => "etcd",
            Keyspace::User => "user",
        };
        format!("/{keyspace}/<{}>", pseudonyms.of(key.as_bytes()))
    }

    pub(super) fn span(&self, span: &v1::KeySpan) -> String {
        format!("[{}, {})", self.key(&span.start), self.key(span.end.as_ref().unwrap_or(&Key::MAX.into_bytes())))
    }

    /// Replaces a name that a user has chosen by a pseudonym.
    pub(super) fn name(&self, name: &str) -> String {
        self.0.as_ref().map_or_else(|| name.to_owned(), |pseudonyms| format!("<{}>", pseudonyms.of(name.as_bytes())))
    }

    /// Removes free text, which may quote keys, names or SQL.
    pub(super) fn text<'a>(&self, text: &'a str) -> &'a str {
        if self.is_enabled() && !text.is_empty() { REDACTED } else { text }
    }

    pub(super) fn log_field<'a>(&self, name: &str, value: &'a str) -> &'a str {
        if is_listed(SAFE_LOG_FIELDS, name) { value } else { self.text(value) }
    }

    /// Replaces the values of unlisted labels in the Prometheus text format.
    pub(super) fn metrics(&self, text: &str) -> String {
        let is_kept = |line: &str| !self.is_enabled() || line.starts_with('#');
        text.lines().map(|line| if is_kept(line) { line.to_owned() } else { self.sample(line) } + "\n").collect()
    }

    fn sample(&self, line: &str) -> String {
        // Without escaped quotes, every second part is the value of a label, and the part before it ends in its name.
        let line = line.replace(r"\\", "%5C").replace(r#"\""#, "%22");
        let mut parts: Vec<_> = line.split('"').map(str::to_owned).collect();
        for value in (1..parts.len()).step_by(2) {
            let label = parts[value - 1].trim_end_matches('=').rsplit(['{', ',']).next();
            if !label.is_some_and(|label| is_listed(SAFE_LABELS, label)) {
                parts[value] = self.name(&parts[value]);
            }
        }
        parts.join("\"")
    }
}

fn is_keyspace_boundary(key: &Key) -> bool {
    let user = keys::user_span();
    [Key::MIN, keys::META2, keys::SYSTEM, keys::SQL, keys::COORDINATION, keys::USER, user.start, user.end, Key::MAX]
        .contains(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_match_only_within_one_archive() {
        let (redactor, [apple, pear]) = (Redactor::new(), [&b"apple"[..], b"pear"].map(|k| keys::user(k).into_bytes()));
        assert_eq!(redactor.key(&apple), redactor.key(&apple));
        assert_ne!(redactor.key(&apple), redactor.key(&pear));
        assert_ne!(redactor.key(&apple), Redactor::new().key(&apple));
        assert_eq!(Redactor::disabled().key(&apple), "/user/apple");
    }

    #[test]
    fn keys_of_every_keyspace_are_replaced() {
        let redactor = Redactor::new();
        for prefix in 0..=u8::MAX {
            let shown = redactor.key(&[&[prefix][..], b"canary"].concat().into());
            assert!(!shown.contains("canary"), "{shown}");
        }
        assert_eq!(redactor.span(&v1::KeySpan { start: keys::SQL.into_bytes(), end: None }), "[/sql/, Max)");
    }

    #[test]
    fn unknown_labels_and_log_fields_are_replaced() {
        let redactor = Redactor::new();
        let shown = redactor.metrics(r#"rows{table="canary\"canary,peer=\"canary\\",peer="2"} 7"#);
        assert!(!shown.contains("canary") && shown.ends_with(">\",peer=\"2\"} 7\n"), "{shown}");
        assert_eq!([redactor.log_field("range", "r7"), redactor.log_field("error", "canary")], ["r7", REDACTED]);
    }
}
