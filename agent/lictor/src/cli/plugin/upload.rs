//! Uploads a file to the plugin store in chunks, and publishes it under a name.
//!
//! Every request is idempotent, so a request with an unknown outcome (after a leader failure) is retried. The servers
//! report how many bytes they have stored, and the upload resumes from there, even in a later run of the command.

use std::time::Duration;

use agent_api::{Error, RawResponse};
use agent_cli::client::{Call, Client};
use agent_cli::command::Invocation;
use agent_core::digest::Digest;
use agent_core::signature::Signature;
use agent_core::state::plugin::CHUNK_BYTES;
use agent_endpoints::plugin::fetch::PublishedPlugin;
use agent_endpoints::plugin::view::{PublishRequest, UploadProgressView};
use agent_local::plugin::trust::{key_text, signature_text};

use super::package::SignedFile;

/// The number of consecutive server failures after which the upload is abandoned.
const CONSECUTIVE_FAILURES_MAX: u32 = 30;

/// The backoff after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The file size in bytes above which the upload prints its progress.
const SHOW_PROGRESS_ABOVE_BYTES: u64 = 4 * CHUNK_BYTES;

/// Sends requests to the plugin store, with retries.
pub(super) struct Uploader<'a, 'b> {
    pub(super) client: &'a Client,
    pub(super) run: &'a mut Invocation<'b>,
    /// The number of consecutive server failures.
    failures: u32,
}

/// The request that publishes a stored file.
pub(super) fn build_publish_call(
    name: &str,
    digest: &Digest,
    signature: Option<&Signature>,
    version: &str,
    summary: &str,
) -> Call {
    let body = PublishRequest {
        digest: digest.to_string(),
        version: version.to_owned(),
        summary: summary.to_owned(),
        key: signature.map(|signature| key_text(&signature.key)).unwrap_or_default(),
        signature: signature.map(signature_text).unwrap_or_default(),
    };
    let body = serde_json::to_vec(&body).expect("a struct of strings always serializes");
    Call::new("PUT", format!("/v1/plugin/name/{name}")).body(body)
}

impl<'a, 'b> Uploader<'a, 'b> {
    pub(super) fn new(client: &'a Client, run: &'a mut Invocation<'b>) -> Self {
        Uploader { client, run, failures: 0 }
    }

    /// Uploads the chunks that the servers lack, and publishes the file.
    pub(super) fn publish(
        &mut self,
        name: &str,
        file: &SignedFile,
        version: &str,
        summary: &str,
    ) -> Result<(), String> {
        loop {
            self.upload(file)?;
            match self.send(&build_publish_call(name, &file.digest, file.signature.as_ref(), version, summary))? {
                response if response.status != 409 => return response.ok().map_err(String::from).map(drop),
                _ => self.record_server_failure(
                    "the servers discarded the upload because other plugins were pushed at the same time".to_owned(),
                )?,
            }
        }
    }

    /// Fetches the record of a published plugin; `None` if the plugin does not exist.
    pub(super) fn fetch_published_plugin(&mut self, name: &str) -> Result<Option<PublishedPlugin>, String> {
        match self.send(&Call::get(format!("/v1/plugin/name/{name}")))? {
            response if response.status == 404 => Ok(None),
            response => PublishedPlugin::decode(response.ok()?.body).map(Some),
        }
    }

    /// Repeats a request until its response is not a server error.
    pub(super) fn send(&mut self, call: &Call) -> Result<RawResponse, String> {
        loop {
            if let Some(response) = self.send_without_retry(call.clone())? {
                return Ok(response);
            }
        }
    }

    fn upload(&mut self, file: &SignedFile) -> Result<(), String> {
        let path = format!("/v1/plugin/chunk/{}", file.digest);
        let size = file.bytes.len() as u64;
        let mut stored = self.stored_bytes(&path)?;
        let mut percent = 0;
        while stored < size {
            self.print_progress(stored, size, &mut percent);
            let end = size.min(stored + CHUNK_BYTES);
            let call = Call::new("PUT", &path).with("offset", stored.to_string()).with("size", size.to_string());
            match self.send_without_retry(call.body(file.bytes[stored as usize..end as usize].to_vec()))? {
                Some(response) if response.status != 409 => {
                    response.ok()?;
                    (self.failures, stored) = (0, end);
                }
                // Ask the servers where to resume. Either they expect a different chunk (status 409), or the outcome of
                // the request is unknown.
                Some(_) | None => stored = self.stored_bytes(&path)?,
            }
        }
        self.print_progress(size, size, &mut percent);
        Ok(())
    }

    fn stored_bytes(&mut self, path: &str) -> Result<u64, String> {
        Ok(self.send(&Call::get(path).with("have", ""))?.json::<UploadProgressView>()?.have)
    }

    /// Sends a request once. Returns `None` after a failure that may be temporary.
    fn send_without_retry(&mut self, call: Call) -> Result<Option<RawResponse>, String> {
        let failure = match self.client.block_on(self.client.api().send(call)) {
            Ok(response) if response.status < 500 => return Ok(Some(response)),
            Ok(response) => Error::from_status(response.status, &response.body),
            // If the first failure is a connection error, give up at once. Most likely no agent listens at the address,
            // so a retry would not help. Connection errors that follow another failure are retried. `self.failures` is
            // reset after each uploaded chunk.
            Err(Error::Connect(error)) if self.failures == 0 => return Err(error),
            Err(error) => error,
        };
        self.record_server_failure(failure.to_string())?;
        Ok(None)
    }

    fn record_server_failure(&mut self, failure: String) -> Result<(), String> {
        self.failures += 1;
        if self.failures > CONSECUTIVE_FAILURES_MAX {
            return Err(failure);
        }
        if self.failures == 1 {
            self.run.eprint_line(&format!("Retrying: {failure}"));
        }
        self.client.block_on(async { tokio::time::sleep(RETRY_DELAY).await });
        Ok(())
    }

    /// Prints the progress in steps of 10%. `printed` is the last percentage that was printed.
    fn print_progress(&mut self, stored: u64, size: u64, printed: &mut u64) {
        let percent = stored * 100 / size / 10 * 10;
        if size > SHOW_PROGRESS_ABOVE_BYTES && percent > *printed {
            *printed = percent;
            self.run.eprint_line(&format!("{percent} % of {size} bytes"));
        }
    }
}
