//! A deterministic Tokio runtime adapter for openraft.
//!
//! Even with a paused clock, Tokio's random generator and the wake order of `watch` vary between runs. Here the
//! generator can be seeded per thread ([`set_random_seed`]) and watches wake in FIFO order. Production and simulation
//! use the same type.

use std::cell::Cell;
use std::future::Future;
use std::time::Duration;

use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, OptionalSend};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::disk::BoxFuture;
use crate::watch::FifoWatchChannel;

thread_local! {
    static NEXT_SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Seeds all of Raft's randomness on this thread. For simulations, which run on one thread.
pub fn set_random_seed(seed: u64) {
    NEXT_SEED.set(Some(seed));
}

/// Returns the next seed for a random number generator. If `set_random_seed` was called on this thread, seeds count up
/// from that value. Otherwise they are random.
fn next_seed() -> u64 {
    match NEXT_SEED.get() {
        Some(seed) => {
            NEXT_SEED.set(Some(seed.wrapping_add(1)));
            seed
        }
        None => rand::random(),
    }
}

/// Returns 64 random bits, derived from the thread's seed if one is set.
pub(crate) fn random() -> u64 {
    SmallRng::seed_from_u64(next_seed()).next_u64()
}

/// Like [`tokio::spawn`], but boxes the future, so that Tokio's task code is compiled only once per output type.
pub(crate) fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> tokio::task::JoinHandle<T> {
    let work: BoxFuture<'static, T> = Box::pin(work);
    tokio::spawn(work)
}

/// The Tokio runtime, with a seedable random generator and a FIFO watch channel.
#[derive(Debug)]
pub struct DeterministicRuntime(TokioRuntime);

impl AsyncRuntime for DeterministicRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SmallRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = FifoWatchChannel;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SmallRng::seed_from_u64(next_seed())
    }

    fn new(threads: usize) -> Self {
        DeterministicRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use rand::Rng;

    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_random_numbers() {
        let draw = || {
            set_random_seed(7);
            [DeterministicRuntime::thread_rng().next_u64(), DeterministicRuntime::thread_rng().next_u64()]
        };

        let first = draw();

        assert_eq!(first, draw());
        assert_ne!(first[0], first[1]);
    }
}
