// SPDX-License-Identifier: Apache-2.0
//! The log and WASI.

use std::time::SystemTime;

use crate::script::{Fixture, Script};

/// Runs a script, and returns the lines that it logged at level info and above.
fn logged(fixture: &Fixture, script: Script<'_>) -> Vec<String> {
    fixture.run(script);
    let log = crate::log::take();
    let lines = log
        .lines()
        .map(|line| line.trim().replace(r#" plugin="shop.filter""#, ""));
    lines.collect()
}

#[test]
fn log_lines_are_escaped_and_truncated() {
    let fixture = Fixture::with_limits(|limits| limits.log_line_bytes = 8);
    let script = &[
        "get_log_level number => 0 #2",
        "log 1 'hidden' => 0",
        "log 2 'a\n\x1b\u{202e}' => 0",
        "log 3 '123456789' => 0",
        "log 5 'critical' => 0",
        "log 6 'x' => 2",
        "add_header_map_value 0 '' '' => 2",
    ];
    let expected = [
        r"INFO plugin log: a\n\u{1b}\u{202e}",
        "WARN plugin log: 12345678...",
        "ERROR plugin log: critical",
        r#"WARN plugin call refused reason="invalid_header" call="proxy_add_header_map_value""#,
    ];
    assert_eq!(logged(&fixture, script), expected);
}

#[test]
fn log_lines_beyond_the_rate_are_counted() {
    let fixture = Fixture::with_limits(|limits| limits.log_lines_per_second = 2);
    let lines = logged(&fixture, &["log 2 'x' => 0"; 200]).len() as u64;
    assert!((2..200).contains(&lines), "{lines}");
    assert_eq!(lines + fixture.refusals("log_rate"), 200);
}

#[test]
fn standard_output_and_error_become_log_lines() {
    let script = &[
        // The text "ab\nc" at 100, and two vectors of it at 104.
        "(i32.store (i32.const 100) (i32.const 0x630a6261))",
        "(i64.store (i32.const 104) (i64.const 0x400000064))",
        "(i64.store (i32.const 112) (i64.const 0x400000064))",
        "wasi.fd_write 1 104 2 number => 0 #8",
        "wasi.fd_write 2 104 1 number => 0 #4",
        "wasi.fd_write 3 104 1 number => 8",
    ];
    let lines = logged(&Fixture::default(), script);
    let lines: Vec<_> = lines
        .iter()
        .map(|line| line.replace(" plugin log:", ""))
        .collect();
    assert_eq!(
        lines,
        ["INFO ab", "INFO cab", "ERROR ab", "INFO c", "ERROR c"]
    );
}

#[test]
fn the_guest_has_its_own_environment_and_no_files_or_sockets() {
    Fixture::default().run(&[
        "wasi.environ_sizes_get number 20 => 0 #2",
        "wasi.environ_sizes_get 20 number => 0 #8",
        "wasi.environ_get 200 100 => 0",
        "set_buffer_bytes 0 0 0 100 8 => 0",
        "set_buffer_bytes 0 -1 0 200 8 => 0",
        r"get_buffer_bytes 0 0 -1 bytes => 0 A=1\x00BC=\x00d\x00\x00\x00h\x00\x00\x00",
        "wasi.args_sizes_get number 12 => 0",
        "wasi.fd_prestat_get 3 100 => 8",
        "wasi.fd_fdstat_get 0 100 => 8",
        "wasi.fd_fdstat_get 1 0 => 0 #64",
        "wasi.path_open 3 0 'file' 0 0L 0L 0 number => 44",
        "wasi.sock_accept 3 0 number => 58",
        "wasi.clock_time_get 2 0L number => 58",
        "wasi.random_get 0 65537 => 28",
        // A subscription to a timeout of over 100 years.
        "(i64.store (i32.const 324) (i64.const 0x3fffffffffffffff))",
        "wasi.poll_oneoff 300 400 1 number => 0",
    ]);
}

#[test]
fn clocks_and_random_bytes_are_real() {
    let script = &[
        "get_current_time_nanoseconds number",
        "wasi.clock_time_get 0 0L number",
        "wasi.clock_time_get 1 0L number",
        "wasi.clock_time_get 1 0L number",
        "wasi.random_get number 8",
        "wasi.random_get number 8",
    ];
    let mut vm = Fixture::default().start(&[("tick", script)]);
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos();
    let before = now();
    vm.on_tick().unwrap();
    let results = vm.host().results.iter();
    let numbers: Vec<u128> = results
        .map(|result| result.strip_prefix("0 #").unwrap().parse().unwrap())
        .collect();
    assert!(
        [before, numbers[0], numbers[1], now()].is_sorted(),
        "{numbers:?}"
    );
    assert!(
        numbers[2] <= numbers[3] && numbers[3] < before,
        "{numbers:?}"
    );
    assert_ne!(numbers[4], numbers[5]);
}
