//! Classifies the failures of requests to S3 and Azure.
//!
//! The errors of `object_store` do not expose the HTTP status, and report a missing bucket as a missing file. They also
//! quote the response, in which S3 may repeat the access key id and the session token. [`Checked`] therefore replaces
//! each unsuccessful response by an [`ErrorResponse`] before `object_store` sees it.

use std::error::Error;
use std::io;

use flotilla_security::rustls;
use hyper::StatusCode;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::Failure;

const ERROR_BODY_BYTES_MAX: usize = 64 << 10;
const ERROR_CODE_BYTES_MAX: usize = 64;

/// An unsuccessful HTTP response.
#[derive(Debug, thiserror::Error)]
#[error("the server responded with {status} ({})", .code.as_deref().unwrap_or("no error code"))]
struct ErrorResponse {
    status: StatusCode,
    /// The error code, such as `NoSuchBucket`.
    code: Option<String>,
}

impl ErrorResponse {
    fn new(status: StatusCode, body: &str) -> Self {
        let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
        let code = code.filter(|code| code.len() <= ERROR_CODE_BYTES_MAX && code.chars().all(char::is_alphanumeric));
        Self { status, code: code.map(str::to_owned) }
    }

    /// Returns what the operator must do, or `None` if a retry may succeed.
    fn advice(&self) -> Option<&'static str> {
        Some(match (self.status.as_u16(), self.code.as_deref().unwrap_or_default()) {
            (_, "NoSuchBucket" | "ContainerNotFound") => "create the bucket, or correct its name",
            (_, "InvalidObjectState" | "BlobArchived") => "retrieve the file from its archival storage class",
            (507, _) | (_, "QuotaExceeded") => "free some space there, or use another bucket",
            (401 | 403, _) | (_, "ExpiredToken" | "InvalidToken") => {
                "check the credentials of every node, and their permissions for the bucket"
            }
            (408 | 429 | 500 | 502.., _) | (_, "RequestTimeout" | "IncompleteBody" | "OperationAborted") => {
                return None;
            }
            (_, "ConditionalRequestConflict") => return None,
            _ => "check the bucket, the region and the endpoint",
        })
    }
}

/// Wraps an HTTP connector or client, so that unsuccessful responses become errors.
#[derive(Debug)]
pub(super) struct Checked<T>(pub(super) T);

impl<T: HttpConnector> HttpConnector for Checked<T> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Checked(self.0.connect(options)?)))
    }
}

#[tonic::async_trait]
impl HttpService for Checked<HttpClient> {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = axum::body::to_bytes(axum::body::Body::new(response.into_body()), ERROR_BODY_BYTES_MAX).await;
        let body = body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
        let error = ErrorResponse::new(status, &String::from_utf8_lossy(&body));
        // The kind determines whether `object_store` retries.
        let kind = if error.advice().is_none() { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
        Err(HttpError::new(kind, error))
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    // The `source` of an I/O error skips the error that it wraps.
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => error.source(),
    })
}

fn find_cause<T: Error + 'static>(error: &object_store::Error) -> Option<&T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// Returns the status of the response that caused `error`, if there was one.
pub(super) fn status_of(error: &object_store::Error) -> Option<StatusCode> {
    find_cause::<ErrorResponse>(error).map(|response| response.status)
}

pub(super) fn has_code(error: &object_store::Error, code: &str) -> bool {
    find_cause::<ErrorResponse>(error).is_some_and(|response| response.code.as_deref() == Some(code))
}

/// Converts the error for a missing file to `None`.
pub(super) fn found<T>(result: object_store::Result<T>) -> Result<Option<T>, Failure> {
    match result {
        // Azure reports a deletion in the body of a successful response.
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) if has_code(&error, "NoSuchKey") || has_code(&error, "BlobNotFound") => Ok(None),
        result => Ok(Some(result?)),
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        let cause = causes(&error).last().unwrap_or(&error);
        let advice = match (find_cause::<ErrorResponse>(&error), find_cause::<rustls::Error>(&error)) {
            (Some(response), _) => response.advice(),
            (_, Some(rustls::Error::InvalidCertificate(_) | rustls::Error::General(_))) => {
                Some("install the server's CA certificate on every node, or name its file in SSL_CERT_FILE")
            }
            (_, Some(rustls::Error::InvalidMessage(_))) => Some("check that the endpoint supports https"),
            _ if find_cause::<HttpError>(&error).is_some() => None,
            _ => Some("check the endpoint, and the AWS_* or AZURE_* variables of every node"),
        };
        match advice {
            Some(advice) => Self::permanent(format!("{cause}; {advice}")),
            None => Self::transient(cause.to_string()),
        }
    }
}
