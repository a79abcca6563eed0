//! Reads the key file of encrypted backups. No error quotes its content.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use flotilla_backup::BackupKey;

use super::Failure;

/// More than a key with some white space, in bytes.
const READ_BYTES_MAX: u64 = 1024;

/// Reads a key, which must not be in the directory `backups`. Blocks on disk I/O.
pub(super) fn read(path: &Path, backups: Option<&Path>) -> Result<BackupKey, Failure> {
    let unreadable = |error: io::Error| {
        Failure::permanent(format!("{error}; put the file on every node, and let the node's user read it"))
    };
    let metadata = fs::metadata(path).map_err(unreadable)?;
    // Opening a named pipe would block.
    if !metadata.is_file() {
        return Err(Failure::permanent("it is not a regular file"));
    }
    // Either path may contain symbolic links.
    let resolved = path.canonicalize().map_err(unreadable)?;
    if backups.and_then(|root| root.canonicalize().ok()).is_some_and(|root| resolved.starts_with(root)) {
        return Err(Failure::permanent("it is in the directory of the backups, where it protects nothing; move it"));
    }
    // Access for the group is allowed, because that is how Kubernetes mounts a Secret.
    if metadata.permissions().mode() & 0o007 != 0 {
        return Err(Failure::permanent("all users have access to it; run `chmod o-rwx` on it"));
    }
    let mut text = Vec::new();
    File::open(path).and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut text)).map_err(unreadable)?;
    BackupKey::parse(&text)
        .ok_or_else(|| Failure::permanent("it must hold 64 hexadecimal digits, as from `openssl rand -hex 32`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_key_file_is_rejected_without_quoting_it() {
        let dir = tempfile::tempdir().unwrap();
        let (path, key) = (dir.path().join("key"), "5ec2e7".repeat(10) + "0000\n");
        let write = |text: &str, mode| {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        };
        let cause = |path: &Path| read(path, None).err().unwrap().cause;
        assert!(cause(&path).contains("every node") && cause(dir.path()).contains("not a regular file"));
        for (text, mode, expected) in [(&key[..], 0o604, "chmod"), (&key[..60], 0o600, "64 hexadecimal digits")] {
            write(text, mode);
            assert!(cause(&path).contains(expected) && !cause(&path).contains("5ec2e7"), "{}", cause(&path));
        }
        write(&key, 0o640);
        let elsewhere = tempfile::tempdir().unwrap();
        let link = elsewhere.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(read(&link, Some(elsewhere.path())).is_ok());
        assert!(read(&link, Some(dir.path())).err().unwrap().cause.contains("in the directory of the backups"));
    }
}
