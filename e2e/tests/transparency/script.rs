// SPDX-License-Identifier: Apache-2.0
//! Scripts for the two ends of a TCP connection, and what the applications observe while one runs.
//!
//! One thread drives both ends, and each step waits for its effect, so the observations do not depend on timing.

use std::io::{self, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Duration;

use e2e::handle::HANG_TIMEOUT;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use socket2::SockRef;

use super::fixture::reset;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// The end sends this many bytes, and the other reads them.
    Send(End, usize),
    /// It shuts down its sending side, and the other reads to the end.
    Shutdown(End),
    Idle(Duration),
    /// It sends and closes at once, and the other reads to the end.
    SendAndClose(End, usize),
    /// The same with RST. Only what the kernel has sent survives that, so the size must fit into a segment.
    SendAndReset(End, usize),
    /// It closes while it has unread data, and the other reads to the end.
    CloseUnread(End),
    /// It sends to an end that has closed, and waits for the error.
    SendToClosed(End),
    /// It sends an urgent byte between two others, and closes.
    SendUrgent(End),
}

impl End {
    fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// An exchange, perhaps a half-close and more data from the other end, and one of the endings.
pub(super) fn random(seed: u64) -> Vec<Step> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let end = |rng: &mut StdRng| *[End::Client, End::Server].choose(rng).unwrap();
    let size = |rng: &mut StdRng| {
        let limit = *[2, 1500, 70_000, 300_000].choose(rng).unwrap();
        rng.random_range(1..limit)
    };

    let mut steps =
        Vec::from_iter((0..rng.random_range(0..5)).map(|_| Step::Send(end(rng), size(rng))));
    let last = end(rng);
    let is_half_closed = rng.random_bool(0.4);
    if is_half_closed {
        steps.extend([Step::Shutdown(last.other()), Step::Send(last, size(rng))]);
    }
    match rng.random_range(0..4) {
        0 => steps.push(Step::SendAndReset(last, rng.random_range(0..1000))),
        1 if !is_half_closed => steps.push(Step::CloseUnread(last)),
        2 if !is_half_closed => steps.extend([
            Step::SendAndClose(last, size(rng)),
            Step::SendToClosed(last.other()),
        ]),
        _ => steps.push(Step::SendAndClose(last, size(rng))),
    }
    steps
}

/// Both ends of a connection, until they are closed.
pub(super) struct Connection([Option<TcpStream>; 2]);

impl Connection {
    pub(super) fn new(client: TcpStream, server: TcpStream) -> Self {
        Self([client, server].map(|end| {
            end.set_nodelay(true).unwrap();
            Some(end)
        }))
    }

    /// One line for each step.
    pub(super) fn run(mut self, steps: &[Step]) -> String {
        let lines = steps.iter().map(|&step| {
            format!(
                "{step:?}: {:?}",
                self.step(step).map_err(|error| error.kind())
            )
        });
        Vec::from_iter(lines).join("\n")
    }

    fn get(&self, end: End) -> &TcpStream {
        self.0[end as usize].as_ref().unwrap()
    }

    fn take(&mut self, end: End) -> TcpStream {
        self.0[end as usize].take().unwrap()
    }

    fn step(&mut self, step: Step) -> io::Result<String> {
        match step {
            Step::Send(end, size) => {
                let (mut sender, receiver) = (self.get(end), self.get(end.other()));
                transfer(
                    move || sender.write_all(&pattern(size)),
                    receiver.take(size as u64),
                )
            }
            Step::Shutdown(end) => transfer(
                || self.get(end).shutdown(Shutdown::Write),
                self.get(end.other()),
            ),
            Step::Idle(time) => {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the kernel's timers are under test"
                )]
                std::thread::sleep(time);
                Ok(String::new())
            }
            Step::SendAndClose(end, size) => {
                let mut sender = self.take(end);
                transfer(
                    move || sender.write_all(&pattern(size)),
                    self.get(end.other()),
                )
            }
            Step::SendAndReset(end, size) => {
                let mut sender = self.take(end);
                let send = move || sender.write_all(&pattern(size)).map(|()| reset(sender));
                transfer(send, self.get(end.other()))
            }
            Step::CloseUnread(end) => {
                self.get(end.other()).write_all(b"unread")?;
                self.take(end).peek(&mut [0])?;
                transfer(|| Ok(()), self.get(end.other()))
            }
            Step::SendToClosed(end) => {
                let mut sender = self.get(end);
                sender.write_all(b"late")?;
                let limit = PollTimeout::try_from(HANG_TIMEOUT).unwrap();
                poll(
                    &mut [PollFd::new(sender.as_fd(), PollFlags::empty())],
                    limit,
                )?;
                Ok(format!(
                    "{:?}",
                    sender.take_error()?.map(|error| error.kind())
                ))
            }
            Step::SendUrgent(end) => {
                let (mut sender, mut receiver) = (self.take(end), self.get(end.other()));
                sender.write_all(b"a")?;
                SockRef::from(&sender).send_out_of_band(b"!")?;
                sender.write_all(b"b")?;
                drop(sender);

                // The end of the stream has arrived, and so has the urgent byte.
                let closed = PollFlags::from_bits_retain(nix::libc::POLLRDHUP);
                poll(
                    &mut [PollFd::new(receiver.as_fd(), closed)],
                    PollTimeout::try_from(HANG_TIMEOUT).unwrap(),
                )?;
                let urgent = SockRef::from(receiver).recv_out_of_band(&mut [MaybeUninit::uninit()]);
                let mut inline = String::new();
                receiver.read_to_string(&mut inline)?;
                Ok(format!("{inline:?}, urgent bytes: {}", urgent.unwrap_or(0)))
            }
        }
    }
}

/// Bytes that show a loss, a repetition or a change of order.
pub(super) fn pattern(size: usize) -> Vec<u8> {
    (0..size).map(|at| (at % 251) as u8).collect()
}

/// Runs `send`, and reads to the end meanwhile. Describes what was read, and how that ended.
fn transfer(
    send: impl FnOnce() -> io::Result<()> + Send,
    mut receiver: impl io::Read,
) -> io::Result<String> {
    std::thread::scope(|scope| {
        let sending = scope.spawn(send);
        let mut received = Vec::new();
        let ending = receiver
            .read_to_end(&mut received)
            .map(drop)
            .map_err(|error| error.kind());
        sending.join().unwrap()?;

        let is_intact = received == pattern(received.len());
        Ok(format!(
            "{} bytes, intact: {is_intact}, then {ending:?}",
            received.len()
        ))
    })
}
