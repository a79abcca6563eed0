use std::process::Stdio;

use flotilla_node::run::Node;
use tokio::process::Command;

use crate::test_node::BINARY;
use crate::test_node::secure::Certs;

/// A command line, the value of `FLOTILLA_PASSWORD`, the exit code, and a part of the output.
const STEPS: &[(&str, &str, i32, &str)] = &[
    ("role create shop", "", 0, "created role shop"),
    ("grant read,write --prefix cart/ --to shop", "", 0, "granted read,write on [/user/cart/, /user/cart0) to shop"),
    ("grant read --prefix cart/ --to shop --json", "", 0, r#"{"changed":false}"#),
    ("grant read --to shop", "", 2, "--prefix"),
    ("user create web --password-file first --role shop", "", 0, "created user web"),
    ("user create web --password-file second --if-not-exists", "", 0, "user web already exists"),
    ("kv put cart/1 x --user web --password-file first", "", 0, ""),
    ("kv get cart/1 --user web", "one", 0, "x"),
    ("kv get cart/1 --user web", "two", 3, "wrong user name or password"),
    ("user set-password --user web --password-file second", "one", 0, "set the password of web"),
    ("user whoami --user web --json", "two", 0, r#""read":["[/user/cart/, /user/cart0)"]"#),
    ("user show web --json", "", 0, r#""read":["[/user/cart/, /user/cart0)"]"#),
    ("user ls --user web", "two", 3, "admin"),
    ("revoke write --all --from web", "", 1, "web has no direct grant"),
    ("revoke write --start cart/0 --end cart/5 --from shop", "", 0, "revoked write"),
    ("role ls", "", 0, "[/user/cart/, /user/cart/0),[/user/cart/5, /user/cart0)"),
    ("role revoke shop --from web", "", 0, "revoked shop from web"),
    ("token rotate-key", "", 0, "earlier tokens stay valid for at most 1h"),
    ("token rotate-key --grace 2h", "", 2, "is too long"),
    ("token rotate-key --grace 0s --user web", "two", 3, "admin"),
    ("user drop web", "", 0, "dropped user web"),
    ("user drop web", "", 2, "does not exist"),
];

pub(super) async fn commands_manage_users(certs: &Certs, node: &Node) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("first"), "one\n").unwrap();
    std::fs::write(dir.path().join("second"), "two").unwrap();
    for &(line, password, code, expected) in STEPS {
        let mut command = Command::new(BINARY);
        command.args(line.split(' ')).current_dir(&dir).stdin(Stdio::null()).env_remove("FLOTILLA_INSECURE");
        command.env("FLOTILLA_HOST", node.client_address().to_string()).env("FLOTILLA_CERTS_DIR", &certs.dir);
        let output = command.env("FLOTILLA_PASSWORD", password).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(expected), "{line}: {}: {text}", output.status);
    }
}
