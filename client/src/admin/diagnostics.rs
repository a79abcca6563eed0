//! The local state of one node or gateway.

use flotilla_proto::v1::{self, diagnostics_client::DiagnosticsClient};

use super::read_all;
use crate::client::Client;
use crate::error::Error;
use crate::transport::failure::Failure;

impl Client {
    /// Reads the unredacted diagnostics of the node or gateway at `address`. Calls `on_response` first with the state
    /// of the process, and then with each page of its replicas.
    ///
    /// # Errors
    /// See [`Error`]. The request is not retried, and the responses before an error remain valid.
    pub async fn diagnostics(
        &self,
        address: &str,
        on_response: impl FnMut(v1::DiagnosticsResponse),
    ) -> Result<(), Error> {
        let (node, timeout) = (self.shared.pool.at(address)?, self.timeout());
        let bytes_max = self.shared.options.message_bytes_max;
        let mut stub = DiagnosticsClient::new(node.channel()).max_decoding_message_size(bytes_max);
        let read = async {
            self.shared.pool.log_in(&node, timeout).await.map_err(|failure| failure.error)?;
            let mut request = self.shared.pool.request(v1::DiagnosticsRequest {});
            request.set_timeout(timeout);
            let response =
                stub.collect(request).await.map_err(|status| Failure::from_status(&status, address).error)?;
            read_all(response.into_inner(), timeout, on_response).await
        };
        tokio::time::timeout(timeout, read).await.map_err(|_| Failure::timed_out(address, timeout).error)?
    }
}
