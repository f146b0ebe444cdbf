// SPDX-License-Identifier: Apache-2.0
//! Merges the tap streams of all proxies.
//!
//! One thread reads each stream, and reconnects when it ends. Another repeats the discovery, which adds new proxies and
//! retries failed ones. The queue between them and the command is bounded: if the command is slow, the readers block,
//! and the proxies count the events that they drop.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::os::fd::AsFd as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use admin_api::tap::{Established, Event, Status};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::Deserialize as _;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use super::selection::{Queries, Selection, StreamOptions};
use crate::client::admin::{AdminRequest, Error};
use crate::client::proxies::{Proxy, ProxyKind};
use crate::client::response::Response as _;
use crate::json::Verbatim;

const QUEUE_EVENTS: usize = 1024;
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// What a command gets from a session.
pub(crate) enum Update {
    /// An event, and the name of its proxy.
    Event {
        reporter: String,
        event: Box<Verbatim<Event>>,
    },
    /// A message for the user.
    Note(String),
    /// A second has passed.
    Tick,
}

enum Message {
    Established(Arc<Proxy>),
    Event(Arc<Proxy>, Box<Verbatim<Event>>),
    Lost(Status),
    Ended(Arc<Proxy>),
    Failed(Arc<Proxy>, String),
    Interrupted,
}

/// Yields updates until a signal, the end of `--duration`, or a closed stdout.
pub(crate) struct Session {
    messages: Receiver<Message>,
    notes: VecDeque<String>,
    description: String,
    /// The proxies of the first discovery that have not responded yet.
    starting: BTreeSet<String>,
    /// The kinds of those that have established their streams.
    listening: Vec<ProxyKind>,
    /// The proxies whose failure has been reported, so that retries are silent.
    failed: BTreeSet<String>,
    is_incomplete: bool,
    /// The events that the proxies did not send.
    lost: Status,
    reported_lost: Status,
    duration: Option<Duration>,
    deadline: Option<Instant>,
    next_tick: Instant,
}

impl Session {
    /// # Errors
    /// The selection is invalid, or no proxy reports the selected traffic.
    pub(crate) fn start(mut selection: Selection, options: StreamOptions) -> Result<Self, Error> {
        selection.resolve_names()?;
        let queries = selection.queries(options)?;
        let mut found = selection
            .proxies
            .discover(selection.scope.namespace.as_deref())?;
        (found.proxies).retain(|proxy| path_for(proxy, &queries).is_some());
        let mut notes: VecDeque<_> = found.errors.iter().map(Error::to_string).collect();
        let needs_waypoint = "requests are visible only where they pass a waypoint or gateway";
        if found.proxies.is_empty() {
            notes.push_back(match queries.ztunnels {
                Some(_) => "no ztunnel was found".to_owned(),
                None => format!("{needs_waypoint}, and none was found"),
            });
            return Err(Error {
                target: "nothing to listen to".to_owned(),
                cause: Vec::from(notes).join("; "),
            });
        }
        notes.extend(queries.has_requests.then(|| needs_waypoint.to_owned()));
        let (sender, messages) = mpsc::sync_channel(QUEUE_EVENTS);
        forward_signals(sender.clone()).map_err(|error| Error {
            target: "signal handler".to_owned(),
            cause: error.to_string(),
        })?;
        let session = Self {
            messages,
            notes,
            description: queries.description.clone(),
            starting: found.proxies.iter().map(|proxy| proxy.name()).collect(),
            listening: Vec::new(),
            failed: BTreeSet::new(),
            is_incomplete: !found.errors.is_empty(),
            lost: Status::default(),
            reported_lost: Status::default(),
            duration: selection.duration,
            deadline: None,
            next_tick: Instant::now() + TICK_INTERVAL,
        };
        thread::spawn(move || supervise(&selection, &queries, found.proxies, &sender));
        Ok(session)
    }

    pub(crate) fn lost(&self) -> Status {
        self.lost
    }

    /// The notes that have not been yielded, and the exit status: 2 if a proxy could not be tapped at the start.
    pub(crate) fn finish(mut self) -> (Vec<String>, ExitCode) {
        self.report_lost();
        let code = if self.is_incomplete { 2 } else { 0 };
        (self.notes.into(), ExitCode::from(code))
    }

    fn report_lost(&mut self) {
        let before = std::mem::replace(&mut self.reported_lost, self.lost);
        let missed = (
            self.lost.missed - before.missed,
            "lost: the reader is too slow",
        );
        let skipped = (
            self.lost.skipped - before.skipped,
            "skipped: above --max-rps",
        );
        for (count, cause) in [missed, skipped] {
            if count > 0 {
                self.notes.push_back(format!("{count} events {cause}"));
            }
        }
    }

    /// Once all proxies have responded, says so and starts `--duration`.
    fn mark_started(&mut self, name: &str) {
        if !self.starting.remove(name) || !self.starting.is_empty() {
            return;
        }
        if self.listening.is_empty() {
            self.notes.push_back("no proxy could be tapped".to_owned());
            self.deadline = Some(Instant::now());
            return;
        }
        self.listening.sort();
        let counts = self.listening.chunk_by(PartialEq::eq).map(|same| {
            let plural = if same.len() > 1 { "s" } else { "" };
            format!("{} {}{plural}", same.len(), same[0].as_str())
        });
        let (counts, selected) = (counts.collect::<Vec<_>>().join(", "), &self.description);
        (self.notes).push_back(format!("listening for traffic{selected} at {counts}"));
        self.deadline = self.duration.map(|duration| Instant::now() + duration);
    }
}

impl Iterator for Session {
    type Item = Update;

    fn next(&mut self) -> Option<Update> {
        let title = |proxy: &Proxy| format!("{} {}", proxy.kind.as_str(), proxy.name());
        loop {
            if let Some(note) = self.notes.pop_front() {
                return Some(Update::Note(note));
            }
            let now = Instant::now();
            if self.deadline.is_some_and(|deadline| now >= deadline) {
                return None;
            }
            if now >= self.next_tick {
                self.next_tick = now + TICK_INTERVAL;
                self.report_lost();
                return (!is_stdout_closed()).then_some(Update::Tick);
            }
            let until = self.next_tick.min(self.deadline.unwrap_or(self.next_tick));
            let Ok(message) = self.messages.recv_timeout(until - now) else {
                continue;
            };
            match message {
                Message::Interrupted => return None,
                Message::Lost(lost) => {
                    self.lost.missed = self.lost.missed.saturating_add(lost.missed);
                    self.lost.skipped = self.lost.skipped.saturating_add(lost.skipped);
                }
                Message::Event(proxy, event) => {
                    return Some(Update::Event {
                        reporter: proxy.name(),
                        event,
                    });
                }
                Message::Established(proxy) => {
                    let name = proxy.name();
                    self.failed.remove(&name);
                    if self.starting.contains(&name) {
                        self.listening.push(proxy.kind);
                        self.mark_started(&name);
                    } else {
                        (self.notes).push_back(format!("{}: connected", title(&proxy)));
                    }
                }
                Message::Ended(proxy) => {
                    let cause = "its stream ended, and events are lost until it is reconnected";
                    (self.notes).push_back(format!("{}: {cause}", title(&proxy)));
                }
                Message::Failed(proxy, cause) => {
                    let name = proxy.name();
                    self.is_incomplete |= self.starting.contains(&name);
                    if self.failed.insert(name.clone()) {
                        (self.notes).push_back(format!("{}: {cause}", title(&proxy)));
                    }
                    self.mark_started(&name);
                }
            }
        }
    }
}

fn path_for<'q>(proxy: &Proxy, queries: &'q Queries) -> Option<&'q String> {
    match proxy.kind {
        ProxyKind::Ztunnel => queries.ztunnels.as_ref(),
        ProxyKind::Waypoint | ProxyKind::Gateway => Some(&queries.gateways),
    }
}

/// Keeps one reader running for each proxy, until the process exits.
fn supervise(
    selection: &Selection,
    queries: &Queries,
    mut proxies: Vec<Arc<Proxy>>,
    sender: &SyncSender<Message>,
) {
    let mut readers = BTreeMap::<String, JoinHandle<Option<()>>>::new();
    loop {
        readers.retain(|_, reader| !reader.is_finished());
        for proxy in &proxies {
            if let Some(path) = path_for(proxy, queries) {
                let (name, proxy) = (proxy.name(), Arc::clone(proxy));
                let (path, sender) = (path.clone(), sender.clone());
                let start = || thread::spawn(move || read(&proxy, &path, &sender));
                readers.entry(name).or_insert_with(start);
            }
        }
        thread::park_timeout(DISCOVERY_INTERVAL);
        // The open streams do not depend on the discovery, and the known proxies are retried without it.
        if let Ok(found) = selection
            .proxies
            .discover(selection.scope.namespace.as_deref())
        {
            proxies = found.proxies;
        }
    }
}

/// Reads a proxy's streams, until one cannot be opened or the session has ended.
fn read(proxy: &Arc<Proxy>, path: &str, sender: &SyncSender<Message>) -> Option<()> {
    let send = |message| sender.send(message).ok();
    let fail = |cause| send(Message::Failed(Arc::clone(proxy), cause));
    loop {
        let lines = match proxy.admin().lines(path) {
            Ok(lines) => lines,
            Err(error) => return fail(explain_failure(error)),
        };
        let parse = |line: io::Result<String>| serde_json::from_str::<Value>(&line.ok()?).ok();
        let mut lines = lines.map_while(parse).take_while(Value::is_object);
        let first = lines
            .next()
            .and_then(|line| Established::deserialize(line).ok());
        if !first.is_some_and(|line| line.established) {
            return fail("its response is not a tap stream".to_owned());
        }
        send(Message::Established(Arc::clone(proxy)))?;

        for json in lines {
            if let Ok(status) = Status::deserialize(&json) {
                send(Message::Lost(status))?;
                continue;
            }
            match Event::read(&json, || proxy.admin().target(AdminRequest::Get(path))) {
                Ok(value) => send(Message::Event(
                    Arc::clone(proxy),
                    Box::new(Verbatim { value, json }),
                ))?,
                // The session reports only a proxy's first failure, and the next events may be readable.
                Err(error) => fail(error.to_string())?,
            }
        }
        send(Message::Ended(Arc::clone(proxy)))?;
        thread::park_timeout(RECONNECT_DELAY);
    }
}

fn explain_failure(Error { cause, .. }: Error) -> String {
    let has = |part: &str| cause.starts_with("HTTP/") && cause.contains(part);
    if has(" 404 ") {
        "it is not Culvert's".to_owned()
    } else if has(" 429 ") {
        "it has reached its limit of open taps".to_owned()
    } else {
        cause
    }
}

/// Turns SIGINT and SIGTERM into a message, so that the command can print its result and restore the terminal.
fn forward_signals(sender: SyncSender<Message>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
        )
    };
    thread::spawn(move || {
        let mut wait = || {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
            });
        };
        wait();
        // The command may be blocked on a full pipe. A second signal ends it anyway.
        thread::spawn(move || sender.send(Message::Interrupted).is_ok());
        wait();
        std::process::exit(130);
    });
    Ok(())
}

/// Without traffic, no write would reveal that the reader of a pipe has gone.
fn is_stdout_closed() -> bool {
    let stdout = io::stdout();
    let mut polled = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    let closed = PollFlags::POLLERR | PollFlags::POLLHUP;
    poll(&mut polled, PollTimeout::ZERO).is_ok()
        && polled[0]
            .revents()
            .is_some_and(|events| events.intersects(closed))
}
