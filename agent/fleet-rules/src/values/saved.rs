//! The stored form of unacknowledged values: a node's file, and the Raft documents that leaders of version 0.9 wrote.

use agent_core::state::tables::UnixMs;
use agent_fleet_records::clients::application::Base64;
use serde::{Deserialize, Serialize};

use super::Series;
use super::series_pool::Values;

/// If the site's clock was this wrong at the agent's start, then the guesses of earlier processes are worthless.
const GUESS_ERROR_MS_MAX: u64 = 60_000;

/// The start of 2020. An earlier time is from a clock that was never set.
const PLAUSIBLE_TIME_MIN_MS: UnixMs = 1_577_836_800_000;

/// A later format gets another variant.
#[derive(Serialize, Deserialize)]
enum Stored {
    V1(Base64),
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedBacklog {
    pub hub: String,
    /// The dropped values that the hub does not know of.
    pub dropped: u64,
    pub series: Vec<Series>,
    pub samplings: Vec<SavedSampling>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedSampling {
    pub time: SavedTime,
    pub interval_s: u32,
    /// Each value, with the position of its series.
    pub values: Vec<(usize, Option<f64>)>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SavedTime {
    pub time_ms: UnixMs,
    /// Whether the time is from the site's own clock, because the agent had not learned the hub's time.
    pub is_guess: bool,
}

impl SavedBacklog {
    pub fn encode(&self) -> Vec<u8> {
        let bytes = postcard::to_vec(self).expect("plain values can be serialized");
        serde_json::to_vec(&Stored::V1(Base64(bytes))).expect("a string can be serialized")
    }

    pub fn decode(text: &[u8]) -> Option<SavedBacklog> {
        let Stored::V1(Base64(bytes)) = serde_json::from_slice(text).ok()?;
        postcard::from_bytes(&bytes).ok()
    }

    pub fn values_of(&self, sampling: &SavedSampling) -> Values {
        sampling.values.iter().filter_map(|(number, value)| Some((self.series.get(*number)?.clone(), *value))).collect()
    }
}

impl SavedTime {
    /// Returns the hub's time for what an earlier process has saved, if that can be known. `error_ms` is the error of
    /// this process's first guess.
    pub fn at_hub(self, error_ms: i64, now_ms: UnixMs) -> Option<UnixMs> {
        let error_ms = if self.is_guess { error_ms } else { 0 };
        let time_ms = self.time_ms.saturating_add_signed(error_ms);
        let is_plausible = (PLAUSIBLE_TIME_MIN_MS..=now_ms.saturating_add(GUESS_ERROR_MS_MAX)).contains(&time_ms);
        (is_plausible && error_ms.unsigned_abs() <= GUESS_ERROR_MS_MAX).then_some(time_ms)
    }
}
