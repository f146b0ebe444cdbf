// SPDX-License-Identifier: Apache-2.0
//! Prometheus's standard `process_*` metrics, read from /proc at each scrape. A value that cannot be read is left out.

use std::fmt::Write as _;
use std::fs;

use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{SysconfVar, sysconf};

use super::Exposition;
use super::text::counter_name;

pub(super) fn render(out: &mut String, exposition: Exposition) {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Numbered as in proc_pid_stat(5). The second field is the command, which may contain anything.
    let field = |number: usize| -> Option<f64> {
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        fields.nth(number - 3)?.parse().ok()
    };
    let constant = |name| Some(sysconf(name).ok()?? as f64);
    let seconds = |number| Some(field(number)? / constant(SysconfVar::CLK_TCK)?);
    // The listing itself takes one descriptor.
    let open = fs::read_dir("/proc/self/fd").map(|dir| dir.count().saturating_sub(1) as f64);
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map(|(soft, _)| soft as f64);
    let resident = field(24).zip(constant(SysconfVar::PAGE_SIZE));
    for (name, help, value) in [
        (
            "process_open_fds",
            "Number of open file descriptors.",
            open.ok(),
        ),
        (
            "process_max_fds",
            "Soft limit of open file descriptors.",
            limit.ok(),
        ),
        (
            "process_cpu_seconds_total",
            "User and system CPU time in seconds.",
            seconds(14)
                .zip(seconds(15))
                .map(|(user, system)| user + system),
        ),
        (
            "process_resident_memory_bytes",
            "Resident memory in bytes.",
            resident.map(|(pages, size)| pages * size),
        ),
        (
            "process_virtual_memory_bytes",
            "Virtual memory in bytes.",
            field(23),
        ),
        (
            "process_start_time_seconds",
            "Start time in seconds since the Unix epoch.",
            boot_time()
                .zip(seconds(22))
                .map(|(boot, start)| boot + start),
        ),
    ] {
        let Some(value) = value else { continue };
        let (kind, (family, suffix)) = match name.ends_with("_total") {
            true => ("counter", counter_name(name, exposition)),
            false => ("gauge", (name, "")),
        };
        let _ = writeln!(
            out,
            "# HELP {family} {help}\n# TYPE {family} {kind}\n{family}{suffix} {value}"
        );
    }
}

fn boot_time() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let seconds = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    seconds.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn the_process_reports_its_memory_and_start_time() {
        let mut text = String::new();
        render(&mut text, Exposition::OpenMetrics);
        let value = |name: &str| -> f64 {
            let found = text.lines().find_map(|line| line.strip_prefix(name));
            found.expect(name).trim().parse().unwrap()
        };
        let resident = value("process_resident_memory_bytes");
        assert!((1e6..value("process_virtual_memory_bytes")).contains(&resident));
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        assert!((1e9..now + 2.0).contains(&value("process_start_time_seconds")));
        assert!(value("process_open_fds") < value("process_max_fds"));
        assert!(text.contains("# TYPE process_cpu_seconds counter\nprocess_cpu_seconds_total "));
    }
}
