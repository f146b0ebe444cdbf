// SPDX-License-Identifier: Apache-2.0
//! Loading, starting and stopping.

use crate::script::{Fixture, assert_outcomes, events, module};

#[test]
fn a_vm_is_started_and_configured_in_order() {
    let configure = &[
        "get_buffer_bytes 7 0 -1 bytes => 0 settings",
        "get_buffer_bytes 6 0 -1 bytes => 0",
        "set_tick_period_milliseconds 1 => 0",
        "set_tick_period_milliseconds 250 => 0",
        "set_tick_period_milliseconds 0 => 0",
    ];
    let mut vm = Fixture::default().start(&[
        ("configure", configure),
        ("vm_start", &[]),
        ("context_create", &[]),
    ]);
    assert_outcomes(&mut vm, configure);
    let expected = [
        "context_create[1, 0]",
        "vm_start[1, 0]",
        "configure[1, 8]",
        "period Some(10ms)",
        "period Some(250ms)",
        "period None",
    ];
    assert_eq!(events(&mut vm), expected);
}

#[test]
fn a_module_that_cannot_run_is_refused_with_the_reason() {
    let fixture = Fixture::default();
    let valid = module(&[]);
    let with = |item: &str| valid.replace("(func $recurse", &format!("{item} (func $recurse"));
    let importing = |import: &str| valid.replace("(module", &format!("(module (import {import})"));
    let refuse = &["(return (i32.const 0))"][..];
    let cases = [
        (
            valid.replace("0_2_1", "0_3_0"),
            "ABI 0.3.0; only 0.1.0, 0.2.0 and 0.2.1",
        ),
        (
            "(module)".to_owned(),
            "does not export proxy_abi_version_0_2_1",
        ),
        (
            valid.replace(r#""memory""#, r#""m""#),
            "does not export memory",
        ),
        (
            valid.replace("memory_allocate", "x"),
            "does not export proxy_on_memory_allocate",
        ),
        (
            importing(r#""env" "open\nfile" (func)"#),
            r"unknown import: `env::open\nfile`",
        ),
        (
            importing(r#""env" "proxy_log" (func)"#),
            "incompatible import type for `env::proxy_log`",
        ),
        (with("(func (result i32))"), "not a valid Wasm module"),
        (with("(memory i64 1)"), "not a valid Wasm module"),
        (
            with(r#"(func (export "proxy_on_tick"))"#),
            "export proxy_on_tick has the wrong type",
        ),
        (
            with("(start $recurse)"),
            "instantiation: exceeded the stack limit",
        ),
        (
            with(r#"(func (export "_start") (call $exit (i32.const 1)))"#),
            "_start: exited with code 1",
        ),
        (
            with(
                r#"(func (export "_initialize")) (func (export "main") (param i32 i32) (result i32) unreachable)"#,
            ),
            "main: wasm trap",
        ),
        (
            module(&[("vm_start", refuse)]),
            "proxy_on_vm_start returned false",
        ),
        (
            module(&[("configure", refuse)]),
            "rejected its configuration",
        ),
    ];
    for (text, reason) in cases {
        let error = fixture.load(&text).unwrap_err().to_string();
        assert!(error.contains(reason), "{error:?} lacks {reason:?}");
    }
    let error = fixture.runtime.compile(b"<html>").unwrap_err();
    assert_eq!(
        error.to_string(),
        r"not a valid Wasm module: it does not start with \0asm"
    );
    fixture.load(&valid.replace("0_2_1", "0_2_0")).unwrap();
    fixture
        .load(&valid.replace("proxy_on_memory_allocate", "malloc"))
        .unwrap();
}

#[test]
fn the_root_context_is_deleted_when_it_is_done() {
    let fixture = Fixture::default();
    let mut vm = fixture.start(&[("done", &[]), ("delete", &[]), ("tick", &[])]);
    vm.shut_down().unwrap();
    vm.on_tick().unwrap();
    assert!(vm.is_shut_down());
    assert_eq!(events(&mut vm), ["done[1]", "delete[1]"]);

    let later = &["(return (i32.const 0))"];
    let mut vm = fixture.start(&[("done", later), ("delete", &[]), ("tick", &["done"])]);
    vm.on_tick().unwrap();
    vm.shut_down().unwrap();
    assert!(!vm.is_shut_down());
    vm.on_tick().unwrap();
    assert!(vm.is_shut_down());
    assert_eq!(vm.host().results, ["1", "0"]);
    assert_eq!(
        events(&mut vm),
        ["tick[1]", "done[1]", "tick[1]", "delete[1]"]
    );
}
