//! The clocks of a module, and waiting for them. Its descriptors are always ready.

use std::time::Duration;

use wasmtime_wasi::clocks::WasiClocksView;
use wasmtime_wasi::p1::types::{
    Clockid, Errno, Error, Event, EventFdReadwrite, Eventrwflags, Eventtype, Subclockflags, Subscription,
    SubscriptionU, Timestamp,
};
use wasmtime_wasi::p2::bindings::clocks::{monotonic_clock, wall_clock};

use super::Result;
use crate::state::RunState;

impl RunState {
    pub(super) fn read_clock(&mut self, clock: Clockid) -> Result<Timestamp> {
        match clock {
            Clockid::Realtime => Ok(wall_clock::Host::now(&mut self.clocks()).map_err(Error::trap)?.try_into()?),
            Clockid::Monotonic => monotonic_clock::Host::now(&mut self.clocks()).map_err(Error::trap),
            Clockid::ProcessCputimeId | Clockid::ThreadCputimeId => Err(Errno::Inval.into()),
        }
    }

    /// Waits for the first of the subscriptions, and returns the events of all that are due by then.
    pub(super) async fn wait_for_events(&mut self, subscriptions: &[Subscription]) -> Result<Vec<Event>> {
        let delayed = subscriptions.iter().map(|subscription| self.delay_and_event(subscription));
        let delayed = delayed.collect::<Result<Vec<_>>>()?;
        let shortest = delayed.iter().map(|(delay, _)| *delay).min().ok_or(Errno::Inval)?;
        if shortest > 0 {
            tokio::time::sleep(Duration::from_nanos(shortest)).await;
        }
        Ok(delayed.into_iter().filter(|(delay, _)| *delay == shortest).map(|(_, event)| event).collect())
    }

    fn delay_and_event(&mut self, subscription: &Subscription) -> Result<(Timestamp, Event)> {
        let (delay, type_) = match &subscription.u {
            SubscriptionU::Clock(clock) if clock.flags.contains(Subclockflags::SUBSCRIPTION_CLOCK_ABSTIME) => {
                (clock.timeout.saturating_sub(self.read_clock(clock.id)?), Eventtype::Clock)
            }
            SubscriptionU::Clock(clock) => (clock.timeout, Eventtype::Clock),
            SubscriptionU::FdRead(read) => {
                self.descriptors.get(read.file_descriptor).map(|_| (0, Eventtype::FdRead))?
            }
            SubscriptionU::FdWrite(write) => {
                self.descriptors.get(write.file_descriptor).map(|_| (0, Eventtype::FdWrite))?
            }
        };
        let fd_readwrite =
            EventFdReadwrite { nbytes: (type_ != Eventtype::Clock).into(), flags: Eventrwflags::empty() };
        Ok((delay, Event { userdata: subscription.userdata, error: Errno::Success, type_, fd_readwrite }))
    }
}
