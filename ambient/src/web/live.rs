// SPDX-License-Identifier: Apache-2.0
//! The latest requests and connections. The proxies are tapped only while a browser asks for them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use admin_api::tap::{ConnectionChange, Event, Status};
use serde_json::{Value, json};

use super::error::{ApiError, unread};
use super::mesh::Mesh;
use super::sampler::unix_milliseconds;
use crate::client::proxies::{Proxy, ProxyKind};
use crate::commands::top::is_counted;
use crate::json::extended;
use crate::traffic::{Kind, Resource, is_denial};

const MAX_EVENTS: usize = 200;
/// A proxy has few taps, and `ambient tap` needs one too.
const MAX_FEEDS: usize = 2;
const MAX_EVENTS_PER_SECOND: u64 = 50;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The feed that was asked for last is at the back.
#[derive(Default)]
pub(super) struct Live(Mutex<VecDeque<(Option<Resource>, SharedFeed)>>);

type SharedFeed = Arc<Mutex<Feed>>;

#[derive(Default)]
struct Feed {
    last_request: Option<Instant>,
    /// The newest first.
    events: VecDeque<Value>,
    count: u64,
    skipped: u64,
    /// Both by proxy.
    readers: BTreeMap<String, JoinHandle<Option<()>>>,
    unread: BTreeMap<String, Value>,
}

impl Live {
    pub(super) fn events(&self, resource: Option<&str>, mesh: &Mesh) -> Result<Value, ApiError> {
        let resource: Option<Resource> = resource
            .map(str::parse)
            .transpose()
            .map_err(ApiError::bad_request)?;
        if resource.as_ref().is_some_and(|resource| {
            resource.kind != Kind::Namespace && resource.namespace.is_none()
        }) {
            return Err(ApiError::bad_request(
                "expected ns/NAME, or deploy, pod or svc with /NAMESPACE/NAME",
            ));
        }
        let filter = resource
            .as_ref()
            .map(|resource| format!("&resource={resource}"))
            .unwrap_or_default();
        let query = format!("follow=true&max_rps={MAX_EVENTS_PER_SECOND}{filter}");

        let shared = self.feed(resource);
        let mut feed = lock(&shared);
        feed.last_request = Some(Instant::now());
        feed.readers.retain(|_, reader| !reader.is_finished());
        feed.unread
            .retain(|name, _| mesh.proxies.iter().any(|entry| entry.proxy.name() == *name));
        for proxy in mesh.proxies.iter().map(|entry| Arc::clone(&entry.proxy)) {
            let path = match proxy.kind {
                ProxyKind::Ztunnel => {
                    format!("/debug/connections?{query}&event=closed&event=denied&event=failed")
                }
                ProxyKind::Waypoint | ProxyKind::Gateway => {
                    format!("/debug/requests?{query}&connections=true")
                }
            };
            let target = Arc::downgrade(&shared);
            feed.readers
                .entry(proxy.name())
                .or_insert_with(|| thread::spawn(move || read(&proxy, &path, &target)));
        }

        let unread = Vec::from_iter(mesh.unread.iter().chain(feed.unread.values()));
        Ok(
            json!({"events": feed.events, "skipped": feed.skipped, "unread": unread, "readAt": unix_milliseconds()}),
        )
    }

    fn feed(&self, resource: Option<Resource>) -> SharedFeed {
        let mut feeds = lock(&self.0);
        let known = feeds.iter().position(|(selected, _)| *selected == resource);
        let feed = known
            .and_then(|index| feeds.remove(index))
            .map_or_else(Arc::default, |(_, feed)| feed);
        feeds.push_back((resource, Arc::clone(&feed)));
        if feeds.len() > MAX_FEEDS {
            feeds.pop_front();
        }
        feed
    }
}

/// Ends when the feed is idle or gone. A proxy sends a line at least once a second.
fn read(proxy: &Proxy, path: &str, target: &Weak<Mutex<Feed>>) -> Option<()> {
    let lines = match proxy.admin().lines(path) {
        Ok(lines) => lines,
        Err(error) => {
            lock(&*target.upgrade()?)
                .unread
                .insert(proxy.name(), unread(&error));
            thread::park_timeout(IDLE_TIMEOUT);
            return None;
        }
    };
    lock(&*target.upgrade()?).unread.remove(&proxy.name());

    for line in lines.map_while(Result::ok).skip(1) {
        let shared = target.upgrade()?;
        let mut feed = lock(&shared);
        feed.last_request.filter(|at| at.elapsed() < IDLE_TIMEOUT)?;
        if let Ok(Status { missed, skipped }) = serde_json::from_str(&line) {
            feed.skipped += missed + skipped;
        } else if let Ok(event) = serde_json::from_str::<Event>(&line)
            && event.event != Some(ConnectionChange::Opened)
            && is_counted(&event)
        {
            feed.count += 1;
            let is_denied = is_denial(&event.flags, event.status)
                || event
                    .error
                    .as_deref()
                    .and_then(crate::traffic::refusal_status)
                    == Some(401);
            let event = extended(
                json!(event),
                json!({"id": feed.count, "reporter": proxy.name(), "denied": is_denied}),
            );
            feed.events.push_front(event);
            feed.events.truncate(MAX_EVENTS);
        }
    }
    None
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
