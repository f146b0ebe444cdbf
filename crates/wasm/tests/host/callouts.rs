// SPDX-License-Identifier: Apache-2.0
//! HTTP and gRPC callouts.

use wasm::{GrpcEvent, Headers, HttpCallResponse};

use crate::script::{Fixture, assert_outcomes, events};

fn headers(name: &'static str, value: &'static str) -> Headers {
    vec![(name.into(), value.into())]
}

fn close(status: u32, message: &str) -> GrpcEvent {
    let message = message.to_owned();
    GrpcEvent::Close { status, message }
}

#[test]
fn an_http_callout_delivers_its_response_or_its_failure_once() {
    let calls = &[
        "http_call 'known' {:method=GET,:path=/,:authority=a} 'in' {t=1} 250 number => 0 #1",
        "http_call 'known' {:method=GET,:path=/,:authority=a} '' '' 0 number => 0 #2",
        "http_call 'other' {:method=GET,:path=/,:authority=a} '' {} 1 number => 2",
        "http_call 'known' {:method=GET,:path=/} '' {} 1 number => 2",
        "http_call 'known' {:method=GET,:path=/\n,:authority=a} '' {} 1 number => 2",
        "grpc_cancel 1 => 2",
    ];
    let read = &[
        "get_header_map_value 6 ':Status' bytes => 0 200",
        "get_header_map_value 7 't' bytes => 0 2",
        "get_buffer_bytes 4 0 -1 bytes => 0 out",
        "get_status number bytes => 0",
    ];
    let mut vm =
        Fixture::default().run_with(calls, &[("http_call_response", read), ("tick", read)]);
    let expected = [
        "http 1 {:method=GET,:path=/,:authority=a} 'in' {t=1} 250ms",
        "http 2 {:method=GET,:path=/,:authority=a} '' {} 300s",
    ];
    assert_eq!(events(&mut vm), expected);

    let response = HttpCallResponse {
        headers: headers(":status", "200"),
        body: "out".into(),
        trailers: headers("t", "2"),
    };
    vm.on_http_call_response(1, Some(response)).unwrap();
    assert_outcomes(&mut vm, read);
    vm.on_tick().unwrap();
    vm.on_http_call_response(2, None).unwrap();
    vm.on_http_call_response(2, None).unwrap();
    assert_eq!(
        vm.host().results,
        ["2", "2", "1", "0", "2", "2", "1", "0 #11 reset"]
    );
    let expected = [
        "http_call_response[1, 1, 1, 3, 1]",
        "tick[1]",
        "http_call_response[1, 2, 0, 0, 0]",
    ];
    assert_eq!(events(&mut vm), expected);
}

const GRPC_CALLBACKS: crate::script::Callbacks<'_> = &[
    (
        "grpc_receive_initial_metadata",
        &["get_header_map_value 4 'a' bytes"],
    ),
    ("grpc_receive", &["get_buffer_bytes 5 0 -1 bytes"]),
    (
        "grpc_receive_trailing_metadata",
        &["get_header_map_value 5 'b' bytes"],
    ),
    ("grpc_close", &["get_status number bytes"]),
];

fn whole_response(status: u32) -> [GrpcEvent; 4] {
    [
        GrpcEvent::InitialMetadata(headers("a", "1")),
        GrpcEvent::Message("out".into()),
        GrpcEvent::TrailingMetadata(headers("b", "2")),
        close(status, "why"),
    ]
}

#[test]
fn a_unary_grpc_call_delivers_only_its_outcome() {
    let calls = &[
        "grpc_call 'c' 'p.S' 'M' {m=1} 'in' 20 number => 0 #1",
        // Envoy's GrpcService with the cluster `cpp`.
        "grpc_call '\n\x05\n\x03cpp' 'p.S' 'M' {} '' 20 number => 0 #2",
        "grpc_call 'c' 'p.S' 'M' {} '' 20 number => 0 #3",
        "grpc_call 'c' 'p.S' 'M' {} '' 20 number => 0 #4",
        "grpc_call '\n' 'p.S' 'M' {} '' 20 number => 4",
        "grpc_send 1 'x' 0 => 2",
        "grpc_close 4 => 0",
        "grpc_cancel 4 => 1",
    ];
    let mut vm = Fixture::default().run_with(calls, GRPC_CALLBACKS);
    let started = events(&mut vm);
    assert_eq!(
        started[..2],
        [
            "grpc 1 c p.S/M {m=1} 'in' 20ms",
            "grpc 2 cpp p.S/M {} '' 20ms"
        ]
    );
    assert_eq!(started[4..], ["cancel 4"]);
    for (id, status) in [(1, 0), (2, 7), (4, 0), (1, 0)] {
        for event in whole_response(status) {
            vm.on_grpc_event(id, event).unwrap();
        }
    }
    vm.on_grpc_event(3, close(0, "")).unwrap();
    assert_eq!(
        events(&mut vm),
        [
            "grpc_receive[1, 1, 3]",
            "grpc_close[1, 2, 7]",
            "grpc_close[1, 3, 13]"
        ]
    );
    assert_eq!(
        vm.host().results,
        ["0 out", "0 #7 why", "0 #13 the response has no message"]
    );
}

#[test]
fn a_grpc_stream_delivers_every_event_after_the_guest_has_finished_sending() {
    let calls = &[
        "grpc_stream 'c' 'p.S' 'M' {} number => 0 #1",
        "grpc_send 1 'one' 0 => 0",
        "grpc_send 1 'two' 1 => 0",
        "grpc_send 1 'three' 0 => 2",
        "grpc_close 1 => 0",
        "grpc_send 2 'one' 0 => 1",
    ];
    let mut vm = Fixture::default().run_with(calls, GRPC_CALLBACKS);
    assert_eq!(
        events(&mut vm),
        [
            "grpc 1 c p.S/M {} stream",
            "send 1 one",
            "send 1 two",
            "half-close 1"
        ]
    );
    for event in whole_response(0) {
        vm.on_grpc_event(1, event).unwrap();
    }
    let expected = [
        "grpc_receive_initial_metadata[1, 1, 1]",
        "grpc_receive[1, 1, 3]",
        "grpc_receive_trailing_metadata[1, 1, 1]",
        "grpc_close[1, 1, 0]",
    ];
    assert_eq!(events(&mut vm), expected);
    assert_eq!(vm.host().results, ["0 1", "0 out", "0 2", "0 why"]);
}

#[test]
fn pending_callouts_are_limited() {
    let fixture = Fixture::with_limits(|limits| limits.callouts = 2);
    fixture.run(&[
        "http_call 'known' {:method=GET,:path=/,:authority=a} '' {} 1 number => 0 #1",
        "grpc_stream 'c' 'p.S' 'M' {} number => 0 #2",
        "grpc_stream 'c' 'p.S' 'M' {} number => 10",
        "grpc_cancel 2 => 0",
        "grpc_stream 'c' 'p.S' 'M' {} number => 0 #3",
    ]);
    assert_eq!(fixture.refusals("callout_limit"), 1);
}

#[test]
fn the_requests_of_pending_callouts_are_limited_in_total() {
    let fixture = Fixture::with_limits(|limits| limits.memory_bytes = 1 << 16);
    fixture.run(&[
        "grpc_call 'c' 'p.S' 'M' {} 0 40000 1 number => 0 #1",
        "http_call 'known' {:method=GET,:path=/,:authority=a} 0 40000 {} 1 number => 10",
        "grpc_cancel 1 => 0",
        "http_call 'known' {:method=GET,:path=/,:authority=a} 0 40000 {} 1 number => 0 #2",
        "grpc_call 'c' 'p.S' 'M' {} 0 40000 1 number => 10",
    ]);
    assert_eq!(fixture.refusals("callout_limit"), 2);
}
