// SPDX-License-Identifier: Apache-2.0
//! Holds a request's body across attempts.

use http::Request;
use parking_lot::Mutex;

use crate::body;
use crate::body::replay::Replay;
use crate::body::{AnyBody, RequestBody};

/// The default is a request without a body.
#[derive(Default)]
pub(super) struct RetryBody {
    state: State,
    replay: Option<Replay>,
}

#[derive(Default)]
enum State {
    #[default]
    Empty,
    Unsent(AnyBody),
    /// An attempt has it, and may have sent some of it.
    Taken,
}

impl RetryBody {
    /// Buffers up to `replay_limit` bytes for retries. Holds the body back while the client waits for `100 Continue`.
    pub(super) fn new(
        mut body: RequestBody,
        replay_limit: Option<usize>,
        request: &mut Request<()>,
    ) -> Self {
        if request.headers().contains_key(http::header::EXPECT) {
            let continue_tx = Mutex::new(Some(body.wait_for_continue()));
            hyper::ext::on_informational(request, move |response| {
                if response.status() == http::StatusCode::CONTINUE
                    && let Some(continue_tx) = continue_tx.lock().take()
                {
                    // An error means that the body is already being sent, or was dropped.
                    let _ = continue_tx.send(());
                }
            });
        }
        let body = body::streamed(body);
        let (replay, body) = match replay_limit {
            Some(limit) => {
                let (replay, body) = Replay::new(body, limit);
                (Some(replay), body)
            }
            None => (None, body),
        };
        Self {
            state: State::Unsent(body),
            replay,
        }
    }

    /// Takes the body for one attempt. Return it with [`Self::put_back`] if nothing was sent.
    pub(super) fn take(&mut self) -> AnyBody {
        match std::mem::take(&mut self.state) {
            State::Empty => body::empty(),
            State::Unsent(body) => {
                self.state = State::Taken;
                body
            }
            State::Taken => unreachable!("an attempt starts only with a body that can be sent"),
        }
    }

    pub(super) fn put_back(&mut self, body: AnyBody) {
        if matches!(self.state, State::Taken) {
            self.state = State::Unsent(body);
        }
    }

    pub(super) fn can_be_sent(&self) -> bool {
        !matches!(self.state, State::Taken) || self.replay.as_ref().is_some_and(Replay::can_replay)
    }

    /// Takes the body from the last attempt for the next one. Returns whether that was possible.
    pub(super) fn rewind(&mut self) -> bool {
        if matches!(self.state, State::Taken) {
            match self.replay.as_ref().and_then(Replay::restart) {
                Some(body) => self.state = State::Unsent(body),
                None => return false,
            }
        }
        true
    }
}
