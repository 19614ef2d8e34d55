//! The future that a storage call returns. It does not allocate if the result is available immediately.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_channel::oneshot;

use super::stages::{self, Stage};
use crate::error::{Error, Result};

/// Completes a [`StorageFuture`]. Dropping it makes the outcome unknown. Sending fails only if the caller is gone.
pub type ResultSender<T> = oneshot::Sender<Result<T>>;

/// The eventual result of a storage call. Dropping the future does not cancel an accepted write.
#[derive(Debug)]
pub enum StorageFuture<T> {
    /// Ready immediately; `None` once taken.
    Ready(Option<Result<T>>),
    /// Waits for a [`ResultSender`].
    Waiting(oneshot::Receiver<Result<T>>),
}

impl<T> StorageFuture<T> {
    /// Returns a pending future, and the sender that completes it.
    pub fn channel() -> (ResultSender<T>, StorageFuture<T>) {
        let (sender, receiver) = oneshot::channel();
        (sender, StorageFuture::Waiting(receiver))
    }

    pub fn ready(result: Result<T>) -> StorageFuture<T> {
        StorageFuture::Ready(Some(result))
    }
}

// No field is ever pinned: a ready result is moved out, and a receiver is itself `Unpin`.
impl<T> Unpin for StorageFuture<T> {}

impl<T> Future for StorageFuture<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        match &mut *self {
            StorageFuture::Ready(result) => {
                Poll::Ready(result.take().expect("a future is not polled after completion"))
            }
            StorageFuture::Waiting(receiver) => match Pin::new(receiver).poll(context) {
                Poll::Ready(Ok(result)) => Poll::Ready(result),
                Poll::Ready(Err(_canceled)) => {
                    let reason = "the request was dropped without a response";
                    Poll::Ready(Err(Error::Unknown(reason.to_string())))
                }
                Poll::Pending => {
                    stages::set_pending_stage(Stage::Log);
                    Poll::Pending
                }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_executor::block_on;

    use super::*;

    #[test]
    fn a_dropped_sender_makes_the_outcome_unknown() {
        let (sender, future) = StorageFuture::<()>::channel();
        drop(sender);
        assert!(block_on(future).unwrap_err().is_unknown());
    }
}
