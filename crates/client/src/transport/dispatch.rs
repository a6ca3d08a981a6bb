//! Sends each kind of method through the retry loop.
//!
//! The compiler generates the code of an `async fn` in every crate that awaits it, together with everything that it
//! awaits. Public methods therefore only await a boxed future, which they get from a plain function.

use std::sync::Arc;

use berth_proto::method::{Caller, Kind, Method};
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use crate::error::{AttemptError, Error};
use crate::resolver::problem;
use crate::transport::call::{CallError, CallKind, Client};
use crate::transport::node::Node;
use crate::transport::request::{AnyResponse, Request, Write};

/// How often a write replaces a request ID whose timestamp the cluster rejected.
const ID_REPLACEMENTS_MAX: u32 = 2;

pub(crate) type Pending<'a, T = AnyResponse> = BoxFuture<'a, Result<T, Error>>;

/// Defines a [`Client`] method for each unary RPC. The request type selects the RPC.
macro_rules! calls {
    ($($(#[$doc:meta])* $visibility:vis $name:ident($request:ident) -> $response:ident;)+) => {
        impl Client {$(
            $(#[$doc])*
            $visibility async fn $name(&self, request: v1::$request) -> Result<v1::$response, Error> {
                // This function is not generic, so the encoder and the decoder are compiled in this crate.
                #[inline(never)]
                fn start(client: &Client, request: v1::$request) -> $crate::transport::dispatch::Pending<'_> {
                    client.start(request)
                }
                start(self, request).await?.downcast()
            }
        )+}
    };
}
pub(crate) use calls;

#[doc(hidden)]
impl Caller for Client {
    type Error = Error;

    async fn call<M: Method>(&self, request: M) -> Result<M::Response, Error> {
        self.start(request).await?.downcast()
    }

    fn missing(part: &str) -> Error {
        Error::Protocol { problem: format!("{part} is missing") }
    }
}

impl Client {
    pub(crate) fn start<M: Method>(&self, message: M) -> Pending<'_> {
        if const { matches!(M::INFO.kind, Kind::Write) } {
            self.write(Write::new(message))
        } else {
            self.dispatch(M::INFO.kind, Request::new(message))
        }
    }

    /// Sends a call that has no request ID.
    #[inline(never)]
    pub(crate) fn dispatch(&self, kind: Kind, request: Request) -> Pending<'_> {
        let kind = match kind {
            Kind::Read => return self.read(CallKind::Read, request),
            Kind::Lookup => return self.read(CallKind::Lookup, request),
            // Without a request ID, the call never fails with an unknown outcome.
            Kind::Leader => CallKind::Write(""),
            Kind::Write | Kind::Admin => CallKind::Admin,
        };
        Box::pin(async move {
            let (response, node) = self.send(kind, request).await?;
            self.observe_message(response.header(), &node)?;
            Ok(response)
        })
    }

    /// Runs the retry loop, and also returns the node that responded. Only a read at any node advances the session.
    #[inline(never)]
    pub(crate) fn send<'a>(
        &'a self,
        kind: CallKind<'a>,
        request: Request,
    ) -> Pending<'a, (AnyResponse, Arc<Node>)> {
        Box::pin(async move { self.run(kind, &request).await.map_err(CallError::into_error) })
    }

    fn read<'a>(&'a self, kind: CallKind<'a>, request: Request) -> Pending<'a> {
        Box::pin(async move {
            let result = self.run(kind, &request).await;
            if let Err(CallError::Final(AttemptError { doubt: Some(doubt), .. })) = &result {
                problem::note_answer(doubt);
            }
            let (response, _) = result.map_err(CallError::into_error)?;
            Ok(response)
        })
    }

    #[inline(never)]
    fn write(&self, write: Write) -> Pending<'_> {
        Box::pin(async move {
            let (response, node) = self.write_at(write).await?;
            self.observe_message(response.header(), &node)?;
            Ok(response)
        })
    }

    /// Sends a write, and also returns the node that responded. Generates a request ID if the write has none.
    ///
    /// A generated ID is replaced only if the cluster rejects its timestamp and no earlier attempt can have written.
    pub(crate) async fn write_at(&self, write: Write) -> Result<(AnyResponse, Arc<Node>), Error> {
        let is_generated = write.request_id.is_empty();
        let mut id = if is_generated { self.new_request_id() } else { write.request_id };
        let mut replacements = 0;
        loop {
            // A dry run cannot have an unknown outcome.
            let kind = CallKind::Write(if write.validate_only { "" } else { &id });
            let result = self.run(kind, &(write.with_id)(&id)).await;
            match result {
                Err(CallError::RequestId(attempt)) if is_generated && replacements < ID_REPLACEMENTS_MAX => {
                    replacements += 1;
                    self.sync_clock(&attempt);
                    id = self.new_request_id();
                }
                result => return result.map_err(CallError::into_error),
            }
        }
    }
}

/// Hands the messages of a stream to the caller's callback. The callback need not be `Send`, so the boxed future
/// cannot hold it.
pub(crate) struct Callback<M>(mpsc::Sender<M>);

impl<M> Callback<M> {
    /// Runs the future that `start` returns, and passes its messages to `on_message`.
    pub(crate) async fn drive<'a, T>(
        mut on_message: impl FnMut(&M),
        start: impl FnOnce(Self) -> Pending<'a, T>,
    ) -> Result<T, Error> {
        let (sender, mut messages) = mpsc::channel(1);
        let mut work = start(Self(sender));
        std::future::poll_fn(|context| {
            let poll = work.as_mut().poll(context);
            if let Ok(message) = messages.try_recv() {
                on_message(&message);
            }
            poll
        })
        .await
    }

    /// Returns after the callback has run.
    pub(crate) async fn call(&self, message: M) {
        // Neither step can fail, because the receiver outlives the future. Capacity returns when the message is taken.
        let _ = self.0.send(message).await;
        let _ = self.0.reserve().await;
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn callback_runs_before_the_stream_continues() {
        let last = AtomicU32::new(0);
        // `Rc` makes the callback `!Send`, which the public methods allow.
        let shared = Rc::new(&last);
        let on_message = move |number: &u32| shared.store(*number, Ordering::Relaxed);
        let last = &last;
        let work = |callback: Callback<u32>| -> Pending<'_, ()> {
            Box::pin(async move {
                // More messages than tokio lets a task handle without yielding.
                for number in 1..=1_000 {
                    callback.call(number).await;
                    assert_eq!(last.load(Ordering::Relaxed), number);
                }
                Ok(())
            })
        };
        Callback::drive(on_message, work).await.unwrap();
        assert_eq!(last.load(Ordering::Relaxed), 1_000);
    }
}
