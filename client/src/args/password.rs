//! Reads passwords from files, the environment and the terminal. No option takes a password as its value, because other
//! users of a machine can see command lines. All functions block.

use std::env::{self, VarError};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flotilla_security::password::{PASSWORD_BYTES_MAX, Password};

/// Reads a file that contains a password, optionally followed by one line break.
///
/// # Errors
/// Returns a message for the user if the file cannot be read or holds no valid password.
pub fn from_file(path: &Path) -> Result<Password, String> {
    let failed = |error: &dyn std::error::Error| format!("cannot read a password from {}: {error}", path.display());
    // Enough for a line break and one byte more, so that a longer file is rejected and not truncated.
    let (mut text, limit) = (String::new(), PASSWORD_BYTES_MAX as u64 + 3);
    let file = File::open(path).map_err(|error| failed(&error))?;
    // Only a warning, unlike for a private key, because Docker mounts secrets with the mode 0444.
    if file.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o007 != 0) {
        let _ = writeln!(io::stderr(), "warning: {0} is accessible to all users; run `chmod o= {0}`", path.display());
    }
    file.take(limit).read_to_string(&mut text).map_err(|error| failed(&error))?;
    let line = text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n')).unwrap_or(&text);
    Password::new(line).map_err(|error| failed(&error))
}

/// Returns the password in `FLOTILLA_PASSWORD`, or else in the file that `FLOTILLA_PASSWORD_FILE` names. An empty
/// variable counts as unset.
pub(super) fn from_environment() -> Result<Option<Password>, String> {
    match env::var("FLOTILLA_PASSWORD") {
        Ok(text) if !text.is_empty() => {
            Password::new(text).map(Some).map_err(|error| format!("FLOTILLA_PASSWORD: {error}"))
        }
        // The message of this error would quote the value.
        Err(VarError::NotUnicode(_)) => Err("FLOTILLA_PASSWORD is not valid UTF-8".to_owned()),
        Ok(_) | Err(VarError::NotPresent) => {
            let path = env::var_os("FLOTILLA_PASSWORD_FILE").filter(|path| !path.is_empty());
            path.map(|path| from_file(path.as_ref())).transpose()
        }
    }
}

/// Prompts on the terminal, without echoing the input.
///
/// # Errors
/// Returns a message for the user if the entry is invalid, or one that suggests `file_option` if there is no terminal.
pub fn prompt(prompt: &str, file_option: &str) -> Result<Password, String> {
    let text = rpassword::prompt_password(prompt)
        .map_err(|error| format!("cannot prompt for a password: {error}; use {file_option}"))?;
    Password::new(text).map_err(|error| error.to_string())
}

/// Prompts twice for the new password of `user`.
///
/// # Errors
/// Returns a message for the user if there is no terminal, or if the entries are invalid or differ.
pub fn prompt_new(user: &str) -> Result<Password, String> {
    let password = prompt(&format!("New password for {user}: "), "--password-file")?;
    if password == prompt("Repeat it: ", "--password-file")? {
        Ok(password)
    } else {
        Err("the passwords do not match".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_loses_one_line_break_and_is_never_truncated() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |content: &str| {
            std::fs::write(&file, content).unwrap();
            from_file(file.path()).map(|password| password.expose().to_owned())
        };
        assert_eq!(["a b", " a\n", "a\r\n", "a\n\n"].map(|content| read(content).unwrap()), ["a b", " a", "a", "a\n"]);
        let longest = "x".repeat(PASSWORD_BYTES_MAX);
        assert_eq!(read(&format!("{longest}\r\n")), Ok(longest.clone()));
        assert!(read(&format!("{longest}\r\nmore")).unwrap_err().contains("longer than"));
        assert!(read("\n").unwrap_err().contains("empty"));
    }
}
