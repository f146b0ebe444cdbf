// SPDX-License-Identifier: Apache-2.0
//! Traps, and the limits on CPU time, memory and sizes.

use std::sync::mpsc;
use std::time::Duration;

use wasm::{Trap, Vm};

use crate::proxy::Proxy;
use crate::script::{Fixture, Script, events, module};

const ENDLESS_LOOP: &str = "(loop $again (br $again))";

fn trap(fixture: &Fixture, script: Script<'_>) -> Trap {
    fixture.start(&[("tick", script)]).on_tick().unwrap_err()
}

#[test]
fn a_trap_stops_only_its_vm() {
    let fixture = Fixture::default();
    let plugin = fixture
        .plugin(&module(&[("tick", &["(unreachable)"]), ("log", &[])]))
        .unwrap();
    let [mut failed, mut other] = [(); 2].map(|()| Vm::start(&plugin, Proxy::default()).unwrap());
    let trap = failed.on_tick().unwrap_err();
    assert_eq!(trap.reason(), "trap");
    assert_eq!(
        trap.to_string(),
        "proxy_on_tick: wasm trap: wasm `unreachable` instruction executed"
    );
    assert_eq!(failed.on_log(2).as_ref(), Err(&trap));
    assert_eq!(failed.failure(), Some(&trap));
    assert_eq!(events(&mut failed), ["tick[1]"]);
    other.on_log(2).unwrap();
    assert_eq!(events(&mut other), ["log[2]"]);
}

#[test]
fn each_kind_of_trap_has_its_reason() {
    let fixture =
        Fixture::with_limits(|limits| (limits.memory_bytes, limits.table_elements) = (2 << 16, 5));
    let abort_if_denied =
        |grow: &str| format!("(if (i32.lt_s {grow} (i32.const 0)) (then unreachable))");
    let memory = &abort_if_denied("(memory.grow (i32.const 1))");
    let table = &abort_if_denied("(table.grow (ref.null func) (i32.const 4))");
    let cases: [(Script<'_>, _, _); 5] = [
        (
            &["(call $recurse)"],
            "stack_overflow",
            "exceeded the stack limit",
        ),
        (
            &["(call $exit (i32.const 2))"],
            "exit",
            "exited with code 2",
        ),
        (
            &["(drop (i32.load (i32.const -1)))"],
            "trap",
            "wasm trap: out of bounds memory access",
        ),
        (
            &[memory, memory],
            "memory_limit",
            "exceeded the memory limit of 131072 bytes",
        ),
        (
            &[table, table],
            "memory_limit",
            "exceeded the table limit of 5 elements",
        ),
    ];
    for (script, reason, message) in cases {
        let trap = trap(&fixture, script);
        assert_eq!((trap.reason(), &*trap.cause.to_string()), (reason, message));
    }
    fixture.run(&[memory, table, "(drop (memory.grow (i32.const 1)))"]);
    let large = module(&[]).replace(r#""memory") 1"#, r#""memory") 3"#);
    let error = fixture.load(&large).unwrap_err().to_string();
    assert!(
        error.ends_with("instantiation: exceeded the memory limit of 131072 bytes"),
        "{error}"
    );
}

#[test]
fn an_endless_loop_is_stopped() {
    let limit = Duration::from_millis(20);
    let fixture = Fixture::with_limits(|limits| limits.callback_time = limit);
    let trap = trap(&fixture, &[ENDLESS_LOOP]);
    assert_eq!(trap.reason(), "cpu_limit");
    assert_eq!(
        trap.to_string(),
        "proxy_on_tick: exceeded the CPU time limit of 20ms"
    );

    let fixture = Fixture::with_limits(|limits| limits.start_time = 10 * limit);
    let error = fixture
        .load(&module(&[("configure", &[ENDLESS_LOOP])]))
        .unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("proxy_on_configure: exceeded the CPU time limit of 200ms"),
        "{error}"
    );
}

#[test]
fn host_calls_count_towards_the_cpu_limit_without_a_loop() {
    let fixture = Fixture::with_limits(|limits| {
        (limits.callback_time, limits.shared_data_bytes) = (Duration::from_millis(1), 128 << 20);
    });
    // Each call copies 64 MiB. All of them would take over a minute.
    let call = "(drop (call $set (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0x4000000) (i32.const 0)))";
    let import = r#"(module (import "env" "proxy_set_shared_data" (func $set (param i32 i32 i32 i32 i32) (result i32)))"#;
    let text = module(&[(
        "tick",
        &["(drop (memory.grow (i32.const 1024)))", &call.repeat(2000)],
    )]);
    let mut vm = fixture.load(&text.replace("(module", import)).unwrap();
    assert_eq!(vm.on_tick().unwrap_err().reason(), "cpu_limit");
}

#[test]
fn time_in_which_the_thread_does_not_run_is_not_counted() {
    let limit = Duration::from_millis(100);
    let fixture = Fixture::with_limits(|limits| limits.callback_time = limit);
    let plugin = fixture
        .plugin(&module(&[("tick", &["continue_stream 0"; 4])]))
        .unwrap();
    let (_sender, never) = mpsc::channel::<()>();
    let proxy = Proxy {
        on_event: Some(Box::new(move || {
            assert!(never.recv_timeout(limit).is_err())
        })),
        ..Proxy::default()
    };
    let mut vm = Vm::start(&plugin, proxy).unwrap();
    vm.on_tick().unwrap();
    assert_eq!(vm.host().results, ["0"; 4]);
}

#[test]
fn an_allocator_that_calls_the_host_is_not_entered_again() {
    let text = module(&[("tick", &["get_buffer_bytes 7 0 -1 bytes"])]);
    let import = r#"(module (import "env" "proxy_get_buffer_bytes" (func $get (param i32 i32 i32 i32 i32) (result i32)))"#;
    let nested = "(i32.store (i32.const 8) (call $get (i32.const 7) (i32.const 0) (i32.const 1) (i32.const 0) (i32.const 4)))
        (global.get $allocation)";
    let text = text
        .replace("(module", import)
        .replace("(global.get $allocation)", nested);
    let mut vm = Fixture::default().load(&text).unwrap();
    vm.on_tick().unwrap();
    assert_eq!(vm.host().results, ["0 #6 settings"]);
}

#[test]
fn header_maps_and_buffers_are_limited() {
    let fixture = Fixture::with_limits(|limits| {
        (
            limits.header_count,
            limits.header_bytes,
            limits.buffer_bytes,
        ) = (2, 8, 6);
    });
    let mut vm = fixture.run(&[
        "set_header_map_pairs 0 {a=1,b=2,c=3} => 2",
        "set_header_map_pairs 0 {a=12345678} => 2",
        "set_header_map_pairs 0 {a=1,b=2} => 0",
        "add_header_map_value 0 'c' '' => 2",
        "replace_header_map_value 0 'b' '12345' => 0",
        "replace_header_map_value 0 'b' '123456' => 2",
        "set_buffer_bytes 0 0 0 0 12 => 0",
        "set_buffer_bytes 0 0 0 'x' => 2",
        "set_buffer_bytes 0 0 1 'x' => 0",
        "set_property 'a' 0 13 => 2",
        "grpc_call 'c' 'p.S' 'M' {} 0 13 1 number => 2",
        "send_local_response 403 '' 0 13 {} -1 => 0",
    ]);
    assert_eq!(events(&mut vm), ["respond 403 '' {} '' None"]);
    assert_eq!(fixture.refusals("header_limit"), 4);
    assert_eq!(fixture.refusals("buffer_limit"), 4);
}
