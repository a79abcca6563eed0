//! The URLs of backups. An accepted URL has no place for credentials, so it may appear in jobs, events and logs.

use std::fmt;
use std::path::{Component, Path, PathBuf};

use flotilla_backup::StorageError;
use flotilla_types::NodeId;
use url::Url;

/// The reason why a URL is rejected. It is a constant, so it cannot quote credentials.
type Rejection = &'static str;

const UNSUPPORTED: Rejection = "expected an absolute directory, nodelocal://NODE_ID/DIRECTORY, \
     s3://BUCKET/PREFIX[?endpoint=URL&region=REGION], or az://CONTAINER/PREFIX?account=NAME[&endpoint=URL]";
const NODE_LOCAL: &str = "nodelocal://";
const CREDENTIALS: Rejection = "it must contain no credentials, and no parameters other than one `endpoint` and one \
                                `region` or `account`; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                                AZURE_STORAGE_ACCOUNT_KEY, on every node instead";

/// A parsed URL. `Display` prints its canonical form, by which jobs and schedules recognize the same storage.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// An absolute path. Symbolic links are kept, because they may differ between nodes.
    Directory(PathBuf),
    /// A directory of one node, through which the others access it.
    NodeLocal(NodeId, PathBuf),
    Bucket(BucketLocation),
}

/// The parts of an `s3://` or `az://` URL. None of them needs escaping.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BucketLocation {
    pub(super) bucket: String,
    /// Empty, or with a slash before each segment.
    pub(super) prefix: String,
    pub(super) endpoint: Option<String>,
    pub(super) service: Service,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Service {
    S3 { region: Option<String> },
    Azure { account: String },
}

impl Location {
    pub(crate) fn parse(text: &str) -> Result<Self, StorageError> {
        let location = match text.strip_prefix(NODE_LOCAL) {
            Some(rest) => node_local(rest),
            None if text.starts_with('/') => directory(Path::new(text)).map(Self::Directory),
            None => parse_url(text),
        };
        location.map_err(|reason| StorageError::InvalidUrl(format!("invalid backup URL: {reason}")))
    }

    /// Checks the path of a key file. No error quotes it, because it may be the key itself.
    pub(crate) fn check_key_file(key_file: &str) -> Result<(), StorageError> {
        if directory(Path::new(key_file)).is_ok_and(|path| path.is_absolute()) {
            return Ok(());
        }
        let reason = "expected the absolute path of a file on every node, without `..`";
        Err(StorageError::InvalidUrl(format!("invalid key file: {reason}")))
    }
}

/// Parses `NODE_ID/DIRECTORY`.
fn node_local(text: &str) -> Result<Location, Rejection> {
    let (node, path) = text.split_at(text.find('/').ok_or(UNSUPPORTED)?);
    Ok(Location::NodeLocal(NodeId(node.parse().map_err(|_| UNSUPPORTED)?), directory(Path::new(path))?))
}

fn parse_url(text: &str) -> Result<Location, Rejection> {
    // A secret key may contain a slash, and the parser then does not see it as a password.
    if text.contains('@') {
        return Err(CREDENTIALS);
    }
    let url = Url::parse(text).ok().filter(|url| text.contains(":/") && url.fragment().is_none()).ok_or(UNSUPPORTED)?;
    match url.scheme() {
        "file" if url.query().is_none() => {
            directory(&url.to_file_path().map_err(|()| UNSUPPORTED)?).map(Location::Directory)
        }
        "s3" | "az" if url.port().is_none() => bucket(&url).map(Location::Bucket),
        _ => Err(UNSUPPORTED),
    }
}

fn directory(path: &Path) -> Result<PathBuf, Rejection> {
    let is_printable = path.to_str().is_some_and(|text| !text.contains(char::is_control));
    if !is_printable || path.components().any(|part| part == Component::ParentDir) {
        return Err("a directory must be UTF-8, without `..` or control characters");
    }
    Ok(path.components().collect())
}

fn bucket(url: &Url) -> Result<BucketLocation, Rejection> {
    let (is_azure, mut endpoint, mut scope) = (url.scheme() == "az", None, None);
    for (parameter, value) in url.query_pairs() {
        match &*parameter {
            "endpoint" if endpoint.is_none() => endpoint = Some(parse_endpoint(&value)?),
            "region" | "account" if scope.is_none() && is_azure == (parameter == "account") => {
                scope = Some(name(&value)?.to_owned())
            }
            _ => return Err(CREDENTIALS),
        }
    }
    let bucket = name(url.host_str().ok_or(UNSUPPORTED)?)?.to_owned();
    let service =
        if is_azure { Service::Azure { account: scope.ok_or(UNSUPPORTED)? } } else { Service::S3 { region: scope } };
    Ok(BucketLocation { bucket, prefix: canonical_path(url)?, endpoint, service })
}

/// Returns the canonical form of the address of a server.
pub(super) fn parse_endpoint(text: &str) -> Result<String, Rejection> {
    if text.contains(['@', '?', '#']) {
        return Err(CREDENTIALS);
    }
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or("the endpoint must have the form https://HOST[:PORT] or http://HOST[:PORT]")?;
    url.domain().map(name).transpose()?;
    Ok(url.origin().ascii_serialization() + &canonical_path(&url)?)
}

fn canonical_path(url: &Url) -> Result<String, Rejection> {
    let segments = url.path().split('/').filter(|segment| !segment.is_empty());
    segments.map(|segment| Ok(format!("/{}", name(segment)?))).collect()
}

fn name(text: &str) -> Result<&str, Rejection> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err("the names in the URL of a bucket must consist of letters, digits, '-', '_' and '.'");
    }
    Ok(text)
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::NodeLocal(node, path) => write!(f, "{NODE_LOCAL}{}{}", node.0, path.display()),
            Self::Bucket(bucket) => bucket.fmt(f),
        }
    }
}

impl fmt::Display for BucketLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoint = ("endpoint", self.endpoint.as_ref());
        let (scheme, parameters) = match &self.service {
            Service::S3 { region } => ("s3", [endpoint, ("region", region.as_ref())]),
            Service::Azure { account } => ("az", [("account", Some(account)), endpoint]),
        };
        write!(f, "{scheme}://{}{}", self.bucket, self.prefix)?;
        let mut given = parameters.into_iter().filter_map(|(name, value)| Some((name, value?))).zip(['?', '&']);
        given.try_for_each(|((name, value), separator)| write!(f, "{separator}{name}={value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_form_names_the_same_location() {
        for (given, canonical) in [
            ("/mnt//backups/./a@b/", "/mnt/backups/a@b"),
            ("file:///mnt/my%20backups%2541/", "/mnt/my backups%41"),
            ("nodelocal://02/mnt//backups/", "nodelocal://2/mnt/backups"),
            ("s3://b/", "s3://b"),
            ("az://c//x/?endpoint=http://host:1/a&account=a", "az://c/x?account=a&endpoint=http://host:1/a"),
            ("s3://b//x/y/?region=eu-west-1", "s3://b/x/y?region=eu-west-1"),
            ("s3://b/x?region=r&endpoint=https%3A%2F%2FHost:443/", "s3://b/x?endpoint=https://host&region=r"),
            ("s3://b?endpoint=http://[::1]:8333/s3/", "s3://b?endpoint=http://[::1]:8333/s3"),
        ] {
            assert_eq!(Location::parse(given).unwrap().to_string(), canonical);
            assert_eq!(Location::parse(canonical), Location::parse(given));
        }
    }

    #[test]
    fn ambiguous_urls_and_credentials_are_rejected() {
        let urls = "backups file:backups file://host/x /a/../b file:///a%0A file:///a?key=secret gs://b/x s3:///x \
                    nodelocal://1 nodelocal:///a nodelocal://secret/a nodelocal://1/a/../b \
                    az://c az://c?region=r s3://b?account=a az://c?account=a&sig=secret \
                    s3://host:9000/b s3://b?endpoint=host:9000 s3://b?region=a&region=b s3://b?region=a/b \
                    s3://id:secret@b/x s3://id:/secret@b/x s3://b/x?AWS_SECRET_ACCESS_KEY=secret s3://b/x&key=secret \
                    s3://b/x#secret s3://b?endpoint=http://id:secret%40host s3://b?endpoint=http://host/?key=secret";
        for url in urls.split(' ').chain([""]) {
            assert!(!Location::parse(url).expect_err(url).to_string().contains("secret"), "{url}");
        }
    }
}
