//! Backups in an S3 bucket or an Azure container. The credentials come from the node's `AWS_*` or `AZURE_*` variables,
//! or from the role of its machine.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_backup::{FileSizes, Storage, StorageError, StorageFuture};
use flotilla_security::rustls;
use futures::TryStreamExt as _;
use hyper::StatusCode;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::client::ReqwestConnector;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use parking_lot::Mutex;

use super::http::{Checked, found, has_code, status_of};
use super::location::{BucketLocation, Service, parse_endpoint};
use super::{Failure, bounded, check_file_count, check_file_size};

/// Limits for the retries of one request. A longer outage is left to the job, which shows the error in its status.
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// A folder of a collection that has few files, so that listing it is a cheap check.
const LISTED_FOLDER: &str = "probes";
/// A client is replaced after this time, so that it notices new CA certificates.
const CLIENT_LIFETIME: Duration = Duration::from_secs(300);

/// What a node remembers between its accesses to buckets.
#[derive(Default)]
pub(super) struct Buckets {
    /// The clients of recent URLs, and when they were built. A continuous backup opens its URL every few seconds.
    clients: Mutex<BTreeMap<String, (Client, Instant)>>,
    /// Whether the node has ever obtained credentials.
    had_credentials: AtomicBool,
}

#[derive(Clone)]
enum Client {
    S3(AmazonS3),
    Azure(MicrosoftAzure),
}

pub(super) struct Bucket {
    client: Box<dyn ObjectStore>,
    prefix: String,
    url: String,
}

impl Buckets {
    /// Checks that the bucket can be listed, so that a mistake fails the request that would create a job or a schedule.
    pub(super) async fn open(&self, location: BucketLocation) -> Result<Bucket, StorageError> {
        let (url, prefix) = (location.to_string(), location.prefix.clone());
        let connect = async {
            self.clients.lock().retain(|_, (_, built)| built.elapsed() < CLIENT_LIFETIME);
            let known = self.clients.lock().remove(&url);
            let (client, built) = match known {
                Some(known) => known,
                // Building a client reads the CA certificates from the disk.
                None => {
                    let client = tokio::task::spawn_blocking(move || build_client(location)).await;
                    (client.map_err(|error| Failure::transient(error.to_string()))??, Instant::now())
                }
            };
            let store = check_credentials(client.clone(), &self.had_credentials).await?;
            store.list(Some(&format!("{prefix}/{LISTED_FOLDER}").into())).try_next().await?;
            self.clients.lock().insert(url.clone(), (client, built));
            Ok(store)
        };
        let client = bounded("access the backups", &url, connect).await?;
        Ok(Bucket { client, prefix, url })
    }
}

impl Bucket {
    fn key(&self, path: &str) -> Path {
        format!("{}/{path}", self.prefix).into()
    }

    fn run<'a, T: Send + 'a>(
        &'a self,
        action: String,
        request: impl Future<Output = Result<T, Failure>> + Send + 'a,
    ) -> StorageFuture<'a, T> {
        Box::pin(async move { bounded(&action, &self.url, request).await })
    }
}

#[expect(deprecated, reason = "ring is the only TLS provider in this build")]
fn build_client(BucketLocation { bucket, endpoint, service, .. }: BucketLocation) -> Result<Client, Failure> {
    // reqwest uses the default provider of the process. An error means that it is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let connector = Checked(ReqwestConnector::default());
    let region = match service {
        Service::S3 { region } => region,
        Service::Azure { account } => {
            let mut builder = MicrosoftAzureBuilder::from_env().with_account(account).with_container_name(bucket);
            if let Some(endpoint) = endpoint {
                check_azure_endpoint(&builder, &endpoint)?;
                builder = builder.with_endpoint(endpoint);
            }
            let is_http = builder.get_config_value(&AzureConfigKey::Endpoint).is_some_and(|it| it.starts_with("http:"));
            let builder = builder.with_allow_http(is_http);
            return Ok(Client::Azure(builder.with_http_connector(connector).with_retry(retry).build()?));
        }
    };
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_http_connector(connector)
        .with_retry(retry)
        // Files are deleted one by one, and not all servers support bulk deletion.
        .with_disable_bulk_delete(true);
    if let Some(region) = region {
        builder = builder.with_region(region);
    }
    let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    if let Some(endpoint) = endpoint.or_else(|| keys.iter().find_map(|key| builder.get_config_value(key))) {
        let invalid = |reason| Failure::permanent(format!("invalid AWS_ENDPOINT_URL: {reason}"));
        let endpoint = parse_endpoint(&endpoint).map_err(invalid)?;
        builder = builder.with_allow_http(endpoint.starts_with("http:"));
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    Ok(Client::S3(builder.build()?))
}

/// Fails if the endpoint of a URL would receive a token, which it could use itself. An account key only signs requests.
fn check_azure_endpoint(builder: &MicrosoftAzureBuilder, endpoint: &str) -> Result<(), Failure> {
    let configured = |key| builder.get_config_value(&key);
    let signs = configured(AzureConfigKey::AccessKey).is_some()
        && configured(AzureConfigKey::Token).is_none()
        && configured(AzureConfigKey::CredentialType).is_none_or(|kind| ["auto", "access_key"].contains(&&*kind));
    let is_trusted = configured(AzureConfigKey::Endpoint).is_some_and(|it| it.trim_end_matches('/') == endpoint);
    if signs || is_trusted {
        return Ok(());
    }
    Err(Failure::permanent(
        "the node sends its token only to its own endpoint: remove `endpoint` from the URL, and set \
         AZURE_STORAGE_ENDPOINT on every node"
            .to_owned(),
    ))
}

/// Fetches the node's credentials. An unreachable metadata service counts as an outage only if it has responded before:
/// otherwise the machine probably has none.
async fn check_credentials(client: Client, had_credentials: &AtomicBool) -> Result<Box<dyn ObjectStore>, Failure> {
    let lacking = |error: object_store::Error, variables: &str| {
        let Failure { cause, is_transient } = error.into();
        let advice = format!("set {variables} on every node, or give the nodes a role");
        let cause = format!("the node has no access key, and cannot get the credentials of a role ({cause}); {advice}");
        Failure { cause, is_transient: is_transient && had_credentials.load(Ordering::Relaxed) }
    };
    let store: Box<dyn ObjectStore> = match client {
        Client::S3(client) => {
            let credentials = client.credentials().get_credential().await;
            let credentials =
                credentials.map_err(|error| lacking(error, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"))?;
            // These two are sent as HTTP headers.
            if credentials.token.iter().chain([&credentials.key_id]).any(|value| value.contains(char::is_control)) {
                return Err(Failure::permanent(
                    "AWS_ACCESS_KEY_ID or AWS_SESSION_TOKEN contains a line break; remove it",
                ));
            }
            Box::new(client)
        }
        Client::Azure(client) => {
            client.credentials().get_credential().await.map_err(|error| lacking(error, "AZURE_STORAGE_ACCOUNT_KEY"))?;
            Box::new(client)
        }
    };
    had_credentials.store(true, Ordering::Relaxed);
    Ok(store)
}

impl Storage for Bucket {
    fn url(&self) -> &str {
        &self.url
    }

    fn get<'a>(&'a self, path: &'a str) -> StorageFuture<'a, Option<Bytes>> {
        self.run(format!("read {path}"), async move {
            let Some(object) = found(self.client.get(&self.key(path)).await)? else { return Ok(None) };
            check_file_size(object.meta.size)?;
            Ok(Some(object.bytes().await?))
        })
    }

    fn put<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.run(format!("write {path}"), async move {
            check_file_size(content.len() as u64)?;
            Ok(self.client.put(&self.key(path), content.into()).await.map(drop)?)
        })
    }

    fn put_if_absent<'a>(&'a self, path: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.run(format!("create {path}"), async move {
            let key = self.key(path);
            let Err(error) = self.client.put_opts(&key, content.clone().into(), PutMode::Create.into()).await else {
                return Ok(());
            };
            match status_of(&error) {
                _ if has_code(&error, "BlobAlreadyExists") => Ok(()),
                Some(StatusCode::PRECONDITION_FAILED | StatusCode::NOT_MODIFIED) => Ok(()),
                // The server has no conditional writes. A backup checks again before it commits.
                Some(StatusCode::NOT_IMPLEMENTED) => {
                    if found(self.client.get(&key).await)?.is_none() {
                        self.client.put(&key, content.into()).await?;
                    }
                    Ok(())
                }
                _ => Err(error.into()),
            }
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, FileSizes> {
        Box::pin(async move {
            let (action, directory) = (format!("list {directory}"), self.key(directory));
            let (mut objects, mut files) = (self.client.list(Some(&directory)), FileSizes::new());
            for count in 0.. {
                // The time limit applies to each step, because a long listing takes many requests.
                let next = async {
                    check_file_count(count)?;
                    Ok(objects.try_next().await?)
                };
                let Some(object) = bounded(&action, &self.url, next).await? else { break };
                if object.location.parent().as_ref() == Some(&directory) {
                    files.extend(object.location.filename().map(|name| (name.to_owned(), object.size)));
                }
            }
            Ok(files)
        })
    }

    fn delete<'a>(&'a self, path: &'a str) -> StorageFuture<'a, ()> {
        self.run(format!("delete {path}"), async move { found(self.client.delete(&self.key(path)).await).map(drop) })
    }
}

#[cfg(test)]
mod tests {
    use object_store::ClientOptions;
    use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService};

    use super::*;

    /// Responds to every request with one status and S3 error code.
    #[derive(Debug, Clone, Copy)]
    struct FailingServer(u16, &'static str);

    impl HttpConnector for FailingServer {
        fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
            Ok(HttpClient::new(*self))
        }
    }

    #[tonic::async_trait]
    impl HttpService for FailingServer {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            let body = format!("<Error><Code>{}</Code><Token-0>secret</Token-0></Error>", self.1);
            Ok(hyper::Response::builder().status(self.0).body(body.into()).unwrap())
        }
    }

    #[test]
    fn azure_token_goes_only_to_the_endpoint_of_the_node() {
        use AzureConfigKey::{AccessKey, Endpoint, SasKey, Token};
        let is_allowed = |settings: &[(AzureConfigKey, &str)]| {
            let builder =
                settings.iter().fold(MicrosoftAzureBuilder::new(), |it, (key, value)| it.with_config(*key, *value));
            check_azure_endpoint(&builder, "https://blobs").is_ok()
        };
        assert!(is_allowed(&[(AccessKey, "key")]) && is_allowed(&[(SasKey, "sig"), (Endpoint, "https://blobs/")]));
        assert!(!is_allowed(&[]) && !is_allowed(&[(SasKey, "sig"), (Endpoint, "https://other")]));
        assert!(!is_allowed(&[(AccessKey, "key"), (Token, "token")]));
        assert!(!is_allowed(&[(AccessKey, "key"), (AzureConfigKey::CredentialType, "managed_identity")]));
    }

    fn builder(server: FailingServer) -> AmazonS3Builder {
        let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
        AmazonS3Builder::new().with_bucket_name("b").with_retry(retry).with_http_connector(Checked(server))
    }

    fn bucket(server: FailingServer) -> Bucket {
        let client = builder(server).with_access_key_id("id").with_secret_access_key("key").build().unwrap();
        Bucket { client: Box::new(client), prefix: String::new(), url: "s3://b".to_owned() }
    }

    #[tokio::test]
    async fn only_outages_are_transient_and_no_response_is_quoted() {
        for (status, code, is_transient) in [
            (301, "PermanentRedirect", false),
            (400, "ExpiredToken", false),
            (403, "SignatureDoesNotMatch", false),
            (404, "NoSuchBucket", false),
            (507, "XMinioStorageFull", false),
            (400, "RequestTimeout", true),
            (503, "SlowDown", true),
        ] {
            let s3 = bucket(FailingServer(status, code));
            let (get, put, list, delete) =
                tokio::join!(s3.get("f"), s3.put("f", "x".into()), s3.list("d"), s3.delete("f"));
            for error in [get.unwrap_err(), put.unwrap_err(), list.unwrap_err(), delete.unwrap_err()] {
                assert_eq!(matches!(error, StorageError::Transient(_)), is_transient, "{error}");
                assert!(error.to_string().contains(code) && !error.to_string().contains("secret"), "{error}");
            }
        }
    }

    #[tokio::test]
    async fn conditional_write_that_loses_a_race_is_no_error() {
        assert_eq!(bucket(FailingServer(412, "PreconditionFailed")).put_if_absent("f", "x".into()).await, Ok(()));
        let undecided = bucket(FailingServer(409, "ConditionalRequestConflict")).put_if_absent("f", "x".into()).await;
        assert!(matches!(undecided, Err(StorageError::Transient(_))), "{undecided:?}");
    }

    #[tokio::test]
    async fn missing_file_is_no_error() {
        let s3 = bucket(FailingServer(404, "NoSuchKey"));
        assert_eq!((s3.get("f").await, s3.delete("f").await), (Ok(None), Ok(())));
    }

    #[tokio::test]
    async fn metadata_service_is_retried_only_if_it_has_worked() {
        let client = builder(FailingServer(503, "")).build().unwrap();
        for has_worked in [false, true] {
            assert_eq!(
                check_credentials(Client::S3(client.clone()), &has_worked.into()).await.unwrap_err().is_transient,
                has_worked
            );
        }
    }
}
