// SPDX-License-Identifier: Apache-2.0
//! `/debug/pprof/profile`: sampling CPU profile.
//!
//! A CPU-time timer interrupts the running thread and records its stack. There is no overhead while no profile is
//! running.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use http::StatusCode;
use ops::admin::{AdminRequest, AdminResponse, build_response, text};
use ops::pprof::{Frame, Profile, ProfileBuilder};
use pprof::{ProfilerGuardBuilder, Report};
use prost::Message as _;
use tokio::sync::Mutex;
use tokio::task::{JoinError, spawn_blocking};

/// Libraries that are unsafe to unwind through: the interrupted thread may hold their locks.
const UNWIND_BLOCKLIST: [&str; 4] = ["libc", "libgcc", "pthread", "vdso"];

/// The process has only one profiling timer.
static PROFILER_LOCK: Mutex<()> = Mutex::const_new(());

pub(super) async fn cpu(request: AdminRequest) -> AdminResponse {
    let options = match ProfileOptions::from_request(&request) {
        Ok(options) => options,
        Err(error) => return text(StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    let Ok(_lock) = PROFILER_LOCK.try_lock() else {
        return text(
            StatusCode::CONFLICT,
            "a CPU profile is already in progress\n",
        );
    };
    match options.measure().await {
        Ok(profile) => build_response(
            StatusCode::OK,
            "application/octet-stream",
            profile.encode_to_vec(),
        ),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

#[derive(Debug, thiserror::Error)]
enum ProfileError {
    #[error("cannot start the profiler: {0}")]
    Start(pprof::Error),
    #[error("cannot read the profile: {0}")]
    Read(pprof::Error),
    #[error("the profiler failed: {0}")]
    Task(#[from] JoinError),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProfileOptions {
    seconds: u64,
    /// Samples per second of CPU time.
    frequency: i32,
}

impl ProfileOptions {
    fn from_request(request: &AdminRequest) -> Result<Self, String> {
        Ok(Self {
            seconds: query_number(request, "seconds", 10, 1..=300)?,
            frequency: query_number(request, "frequency", 100, 1..=1000)?,
        })
    }

    async fn measure(self) -> Result<Profile, ProfileError> {
        // Starting and reporting read the program's symbols, which can take seconds. This thread also fetches
        // certificates and configuration, so it must not wait for that.
        let builder = ProfilerGuardBuilder::default().frequency(self.frequency);
        let guard = spawn_blocking(move || builder.blocklist(&UNWIND_BLOCKLIST).build())
            .await?
            .map_err(ProfileError::Start)?;

        let start_time = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let started = Instant::now();
        tokio::time::sleep(Duration::from_secs(self.seconds)).await;
        let elapsed = started.elapsed();

        spawn_blocking(move || {
            let report = guard.report().build().map_err(ProfileError::Read)?;
            Ok(self.profile(&report, start_time, elapsed))
        })
        .await?
    }

    fn profile(self, report: &Report, start_time: Duration, elapsed: Duration) -> Profile {
        let mut builder = ProfileBuilder::cpu(1_000_000_000 / i64::from(self.frequency));
        for (stack, count) in &report.data {
            let frames = stack.frames.iter().map(|inlined| {
                let frames = inlined.iter().map(|symbol| Frame {
                    function: symbol.name(),
                    file: symbol.filename().into_owned(),
                    line: symbol.lineno(),
                });
                frames.collect()
            });
            let count = i64::try_from(*count).unwrap_or(i64::MAX);
            builder.add(&stack.thread_name, frames.collect(), count);
        }
        let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        builder.finish(nanos(start_time), nanos(elapsed))
    }
}

fn query_number<T>(
    request: &AdminRequest,
    name: &str,
    default: T,
    range: std::ops::RangeInclusive<T>,
) -> Result<T, String>
where
    T: std::str::FromStr + PartialOrd + std::fmt::Display,
{
    let Some(value) = request.query_value(name) else {
        return Ok(default);
    };
    let number = value.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| {
        format!(
            "{name}={value}: want a number from {} to {}",
            range.start(),
            range.end()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &[(&str, &str)]) -> Result<ProfileOptions, String> {
        ProfileOptions::from_request(&AdminRequest {
            is_local: true,
            method: http::Method::GET,
            path: String::new(),
            query: query
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            headers: http::HeaderMap::new(),
            body: Default::default(),
        })
    }

    #[test]
    fn seconds_and_frequency_are_validated() {
        let options = |seconds, frequency| Ok(ProfileOptions { seconds, frequency });
        assert_eq!(parse(&[]), options(10, 100));
        assert_eq!(
            parse(&[("seconds", "300"), ("frequency", "1000")]),
            options(300, 1000)
        );
        for (name, bad) in [
            ("seconds", "0"),
            ("seconds", "301"),
            ("seconds", "x"),
            ("frequency", "0"),
            ("frequency", "1001"),
            ("frequency", "-1"),
        ] {
            let error = parse(&[(name, bad)]).unwrap_err();
            assert!(error.contains(&format!("{name}={bad}")), "{error}");
        }
    }
}
