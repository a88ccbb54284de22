//! The requests of the fleet commands.
//!
//! Every request here is idempotent, so a request with an unknown outcome is retried. The hub reports which blobs it
//! lacks, so an upload resumes even in a later run of the command.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use agent_api::revision::{
    BLOBS_MISSING, MissingBlob, RevisionRequest, SelectableTargets, UPLOAD_BLOBS_MAX, UPLOAD_BYTES_MAX,
};
use agent_api::site::{SiteDetails, SiteStatus};
use agent_api::{Error, RawResponse};
use agent_cli::client::{Call, Client};
use agent_cli::command::{Failure, Invocation};
use agent_core::state::blob::{BlobRef, CHUNK_BYTES};
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::desired::check::LabelsBySite;
use agent_fleet_records::desired::{Revision, RevisionHeader};
use agent_fleet_records::report::SitesWithSameLimits;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::format_count;

/// The maximum number of attempts of one request. It is large enough to outlast the election of a new leader.
const ATTEMPTS_MAX: u32 = 20;

/// The backoff after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of upload rounds for storing a revision. A revision normally takes three rounds: one each for its
/// manifest, its content and its header. More rounds are needed if a concurrent apply deletes the uploaded blobs.
const UPLOAD_ROUNDS_MAX: u32 = 10;

/// A client of the hub.
pub struct HubClient {
    client: Client,
    /// Whether any request has succeeded yet. An error before the first success probably means a wrong address or
    /// setting.
    has_responded: Cell<bool>,
    /// A cache of downloaded content. An entry is `None` if the token may not read that content.
    contents: RefCell<BTreeMap<BlobRef, Option<Vec<u8>>>>,
}

impl HubClient {
    pub fn new(run: &Invocation) -> Result<HubClient, Failure> {
        Ok(HubClient { client: run.client()?, has_responded: Cell::new(false), contents: RefCell::default() })
    }

    /// Repeats a request until its response is not a server error.
    fn send(&self, call: &Call) -> Result<RawResponse, Error> {
        for _ in 1..ATTEMPTS_MAX {
            let result = self.client.block_on(self.client.api().send(call.clone()));
            let is_final = result.as_ref().is_ok_and(|response| response.status < 500 && response.status != 429);
            if !self.has_responded.replace(true) || is_final {
                return result;
            }
            self.client.block_on(async { tokio::time::sleep(RETRY_DELAY).await });
        }
        self.client.block_on(self.client.api().send(call.clone()))
    }

    /// Sends a GET request and decodes the JSON response. `action` describes the request in errors, as in "Error
    /// listing the sites".
    pub fn get<T: DeserializeOwned>(&self, action: &str, path: &str) -> Result<T, Failure> {
        self.send(&Call::get(path))
            .and_then(|response| response.json())
            .map_err(|error| request_failure(action, &error))
    }

    pub fn revision(&self, id: RevisionId) -> Result<Revision, Failure> {
        self.get(&format!("reading revision {id}"), &format!("/v1/fleet/revision/{id}"))
    }

    /// Loads the content of each item in `revision` that has placeholders, and parses those placeholders. Skips the
    /// items that the token may not read.
    ///
    /// `local` looks up content on this machine. Any other content is downloaded from the hub.
    pub fn load_placeholder_patterns<'a>(
        &self,
        revision: &mut Revision,
        local: impl Fn(&BlobRef) -> Option<&'a [u8]>,
    ) -> Result<(), Failure> {
        for item in revision.items_with_placeholders().filter(|item| local(&item.content).is_none()) {
            self.content(&item.content)?;
        }
        let downloaded = self.contents.borrow();
        revision.load_patterns(|blob| local(blob).map(<[u8]>::to_vec).or_else(|| downloaded.get(blob)?.clone()));
        Ok(())
    }

    /// Fetches the limits that the sites have reported.
    pub fn site_limits(&self) -> Result<Vec<SitesWithSameLimits>, Failure> {
        self.get("reading the limits of the sites", "/v1/sites/limits")
    }

    /// The admitted sites.
    pub fn sites(&self) -> Result<LabelsBySite, Failure> {
        let all: Vec<SiteDetails> = self.get("listing the sites", "/v1/sites")?;
        let admitted = all.into_iter().filter(|site| matches!(site.status, SiteStatus::Online | SiteStatus::Offline));
        Ok(admitted.map(|site| (site.name, site.labels)).collect())
    }

    /// Fetches what a directory can select besides sites.
    pub fn selectable_targets(&self) -> Result<SelectableTargets, Failure> {
        match self.send(&Call::get("/v1/fleet/targets")).and_then(|response| response.json()) {
            // A hub of 0.11, which can select only sites.
            Err(error) if error.status() == Some(404) => {
                let mut targets = SelectableTargets::default();
                targets.has_invited_sites = true;
                Ok(targets)
            }
            result => result.map_err(|error| request_failure("listing the datacenters", &error)),
        }
    }

    /// Uploads a chunk of a release file, and returns the offset at which the upload continues.
    pub fn put_release_chunk(&self, blob: &BlobRef, offset: u64, chunk: Vec<u8>) -> Result<u64, Failure> {
        let call = Call::new("PUT", format!("/v1/fleet/release-file/{}", blob.digest.hex()));
        let call = call.with("size", blob.size.to_string()).with("offset", offset.to_string()).body(chunk);
        self.send(&call)
            .and_then(|response| response.json())
            .map_err(|error| request_failure("uploading a release", &error))
    }

    /// Downloads the content of an item. `None` if the token may not read the content.
    pub fn content(&self, blob: &BlobRef) -> Result<Option<Vec<u8>>, Failure> {
        if let Some(known) = self.contents.borrow().get(blob) {
            return Ok(known.clone());
        }
        let content = match self.send(&Call::get(format!("/v1/fleet/blob/{}", blob.digest))).and_then(RawResponse::ok) {
            Ok(response) => Some(response.body.to_vec()),
            Err(error) if error.status() == Some(403) => None,
            Err(error) => return Err(request_failure("reading the content of the stable revision", &error)),
        };
        self.contents.borrow_mut().insert(*blob, content.clone());
        Ok(content)
    }

    /// Uploads the blobs that the hub lacks, and stores the revision.
    pub fn upload_and_store_revision<'a>(
        &self,
        run: &mut Invocation,
        request: &RevisionRequest,
        content: impl Fn(&BlobRef) -> Option<&'a [u8]>,
    ) -> Result<RevisionHeader, Failure> {
        let call = Call::new("PUT", "/v1/fleet/revision").json(&json!(request));
        let failed = |error| request_failure("storing the revision", &error);
        for _ in 0..UPLOAD_ROUNDS_MAX {
            let response = self.send(&call).map_err(failed)?;
            if response.status != BLOBS_MISSING {
                return response.json().map_err(failed);
            }
            let missing: Vec<MissingBlob> = RawResponse { status: 200, ..response }.json().map_err(failed)?;
            let uploads = missing.iter().map(|missing| Some((*missing, content(&missing.blob)?)));
            let uploads: Vec<_> = uploads.collect::<Option<_>>().ok_or_else(|| {
                Failure::new("Error storing the revision: the hub requested a blob that is not part of the revision")
            })?;
            if missing.iter().any(|missing| missing.blob != request.manifest) {
                let bytes: u64 = missing.iter().map(|one| one.blob.size.saturating_sub(one.offset)).sum();
                run.print_line(&format!(
                    "Uploading the content of {} ({bytes} bytes)",
                    format_count(missing.len(), "item")
                ));
            }
            match self.upload(&uploads) {
                // The hub's storage is full, or an uploaded blob is damaged. The next iteration of this loop fixes
                // both: its request makes the hub free storage, and ask for the damaged blob again.
                Err(error) if error.status() == Some(409) => run.eprint_line(&format!("Retrying: {error}")),
                result => result.map_err(|error| request_failure("uploading the revision", &error))?,
            }
        }
        Err(Failure::new("Error storing the revision: concurrent applies keep deleting its upload. Try again later."))
    }

    fn upload(&self, uploads: &[(MissingBlob, &[u8])]) -> Result<(), Error> {
        let put = |call: Call| self.send(&call)?.ok().map(drop);
        let put_batch = |batch: Vec<Value>| put(Call::new("PUT", "/v1/fleet/blobs").json(&batch.into()));
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (MissingBlob { blob, offset }, content) in uploads {
            if content.len() <= CHUNK_BYTES {
                if batch.len() == UPLOAD_BLOBS_MAX || batch_bytes + content.len() > UPLOAD_BYTES_MAX {
                    put_batch(std::mem::take(&mut batch))?;
                    batch_bytes = 0;
                }
                batch.push(STANDARD.encode(content).into());
                batch_bytes += content.len();
                continue;
            }
            let call = Call::new("PUT", format!("/v1/fleet/blob/{}", blob.digest)).with("size", blob.size.to_string());
            for start in (*offset as usize..content.len()).step_by(UPLOAD_BYTES_MAX) {
                let data = content[start..content.len().min(start + UPLOAD_BYTES_MAX)].to_vec();
                put(call.clone().with("offset", start.to_string()).body(data))?;
            }
        }
        if batch.is_empty() { Ok(()) } else { put_batch(batch) }
    }
}

fn request_failure(action: &str, error: &Error) -> Failure {
    let permissions = "\nA plan needs operator = \"read\" and fleet = \"read\". An apply needs fleet = \"write\", and \
        permissions for the changed items.";
    Failure::new(format!("Error {action}: {error}{}", if error.status() == Some(403) { permissions } else { "" }))
}
