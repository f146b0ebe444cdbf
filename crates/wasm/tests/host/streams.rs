// SPDX-License-Identifier: Apache-2.0
//! Headers, buffers, stream control, local responses and properties.

use wasm::{Action, MapType, Peer, StreamType};

use crate::proxy::STREAM;
use crate::script::{Fixture, assert_outcomes, events};

#[test]
fn headers_are_read_and_edited() {
    Fixture::default().run(&[
        "get_header_map_pairs 0 bytes => 0",
        "set_header_map_pairs 0 {:path=/,a=1,b=} => 0",
        "add_header_map_value 0 'a' '2' => 0",
        "get_header_map_value 0 'a' bytes => 0 1",
        "get_header_map_value 0 'b' bytes => 0",
        "get_header_map_value 0 'c' bytes => 1",
        "get_header_map_size 0 number => 0 #11",
        "replace_header_map_value 0 'a' 'é\t' => 0",
        "remove_header_map_value 0 ':path' => 0",
        "remove_header_map_value 0 'b' => 0",
        r"get_header_map_pairs 0 bytes => 0 \x01\x00\x00\x00\x01\x00\x00\x00\x03\x00\x00\x00a\x00\xc3\xa9\t\x00",
        "set_header_map_pairs 0 '' => 0",
        "get_header_map_size 0 number => 0",
    ]);
}

#[test]
fn unavailable_and_unknown_maps_have_envoys_statuses() {
    Fixture::default().run(&[
        "get_header_map_pairs 2 bytes => 0",
        "get_header_map_pairs 6 bytes => 0",
        "get_header_map_pairs 8 bytes => 2",
        "get_header_map_value 2 'a' bytes => 2",
        "get_header_map_value 6 'a' bytes => 2",
        "get_header_map_size 2 number => 2",
        "add_header_map_value 6 'a' '1' => 2",
    ]);
}

#[test]
fn invalid_headers_are_refused_and_change_nothing() {
    let fixture = Fixture::default();
    let vm = fixture.run(&[
        "add_header_map_value 0 'a' '1' => 0",
        "add_header_map_value 0 'a' '1\r\nb:2' => 2",
        "add_header_map_value 0 'a' '\0' => 2",
        "add_header_map_value 0 '' '1' => 2",
        "add_header_map_value 0 ':' '1' => 2",
        "replace_header_map_value 0 'a:b' '1' => 2",
        "replace_header_map_value 0 'a\n' '1' => 2",
        "set_header_map_pairs 0 {b=1,c=\n} => 2",
        "set_header_map_pairs 0 '\x01\0\0\0' => 2",
        "set_header_map_pairs 0 '\0\0\0\0x' => 2",
        "set_header_map_pairs 0 '\x01\0\0\0\x01\0\0\0\x01\0\0\0a\0bc' => 2",
        "set_header_map_pairs 0 '\x7f\x7f\x7f\x7f\x01\0\0\0' => 2",
    ]);
    assert_eq!(vm.host().headers, [(b"a".into(), b"1".into())]);
    assert_eq!(fixture.refusals("invalid_header"), 7);
    assert_eq!(fixture.refusals("malformed_map"), 4);
}

#[test]
fn buffers_are_read_and_spliced_within_their_bounds() {
    Fixture::default().run(&[
        "set_buffer_bytes 0 0 0 'cd' => 0",
        "set_buffer_bytes 0 0 0 'ab' => 0",
        "set_buffer_bytes 0 -1 0 'ef' => 0",
        "set_buffer_bytes 0 2 2 '-' => 0",
        "get_buffer_status 0 number 20 => 0 #5",
        "get_buffer_bytes 0 0 -1 bytes => 0 ab-ef",
        "get_buffer_bytes 0 1 2 bytes => 0 b-",
        "get_buffer_bytes 0 9 -1 bytes => 0",
        "set_buffer_bytes 0 0 -1 'x' => 0",
        "get_buffer_bytes 0 0 9 bytes => 0 x",
        "get_buffer_bytes 1 0 9 bytes => 1",
        "get_buffer_bytes 4 0 9 bytes => 1",
        "get_buffer_bytes 9 0 9 bytes => 2",
        "set_buffer_bytes 7 0 0 'x' => 2",
    ]);
}

#[test]
fn each_stream_event_reaches_its_callback() {
    let names = [
        "context_create",
        "request_headers",
        "request_trailers",
        "response_headers",
        "response_trailers",
        "request_body",
        "response_body",
        "downstream_data",
        "upstream_data",
        "new_connection",
        "downstream_connection_close",
        "upstream_connection_close",
        "log",
        "done",
        "delete",
    ];
    let mut vm = Fixture::default().start(&names.map(|name| (name, &[][..])));
    events(&mut vm);
    let id = vm.next_context_id();
    assert_eq!(id, 3, "the root and the existing stream are skipped");
    vm.on_context_create(id).unwrap();
    use {MapType::*, StreamType::*};
    for map in [
        RequestHeaders,
        RequestTrailers,
        ResponseHeaders,
        ResponseTrailers,
    ] {
        assert!(vm.handles_headers(map));
        assert_eq!(vm.on_headers(id, map, 7, true), Ok(Action::Continue));
    }
    for stream in [Request, Response, Downstream, Upstream] {
        assert!(vm.handles_data(stream));
        assert_eq!(vm.on_data(id, stream, 9, false), Ok(Action::Continue));
    }
    vm.on_new_connection(id).unwrap();
    vm.on_downstream_close(id, Peer::Remote).unwrap();
    vm.on_upstream_close(id, Peer::Local).unwrap();
    vm.on_log(id).unwrap();
    vm.on_done(id).unwrap();
    vm.on_delete(id).unwrap();
    let parameters = ", 1|, 7, 1|, 7|, 7, 1|, 7|, 9, 0|, 9, 0|, 9, 0|, 9, 0||, 2|, 1|||".split('|');
    let expected = names
        .iter()
        .zip(parameters)
        .map(|(name, rest)| format!("{name}[3{rest}]"));
    assert_eq!(events(&mut vm), expected.collect::<Vec<_>>());
}

#[test]
fn a_missing_callback_continues() {
    let mut vm = Fixture::default().start(&[]);
    assert!(!vm.handles_data(StreamType::Request) && !vm.handles_log());
    assert_eq!(
        vm.on_data(STREAM, StreamType::Request, 1, true),
        Ok(Action::Continue)
    );
}

#[test]
fn a_tick_resumes_a_paused_stream_through_the_effective_context() {
    let tick = &[
        "add_header_map_value 0 'a' '1' => 2",
        "set_effective_context 9 => 2",
        "set_effective_context 2 => 0",
        "add_header_map_value 0 'a' '1' => 0",
        "continue_stream 0 => 0",
        "close_stream 3 => 0",
        "continue_stream 4 => 2",
    ];
    let pause = &["(return (i32.const 1))"];
    let mut vm = Fixture::default().start(&[("request_headers", pause), ("tick", tick)]);
    assert_eq!(
        vm.on_headers(STREAM, MapType::RequestHeaders, 0, true),
        Ok(Action::Pause)
    );
    events(&mut vm);
    // Each callback starts in its own context again.
    for _ in 0..2 {
        vm.on_tick().unwrap();
        assert_outcomes(&mut vm, tick);
        assert_eq!(
            events(&mut vm),
            ["tick[1]", "continue 2 Request", "close 2 Upstream"]
        );
    }
}

#[test]
fn a_local_response_is_sent_without_its_invalid_parts() {
    let fixture = Fixture::default();
    let mut vm = fixture.run(&[
        "send_local_response 403 'denied' 'no' {a=1} -1 => 0",
        "send_local_response 200 'a\nb' '' {a=\n,b=2} 7 => 0",
        "send_local_response 99 '' '' 'xy' -1 => 0",
    ]);
    let expected = [
        "respond 403 'denied' {a=1} 'no' None",
        "respond 200 'a_b' {b=2} '' Some(7)",
        "respond 500 '' {} '' None",
    ];
    assert_eq!(events(&mut vm), expected);
    for reason in ["invalid_header", "invalid_status", "malformed_map"] {
        assert_eq!(fixture.refusals(reason), 1, "{reason}");
    }
}

#[test]
fn properties_come_from_the_plugin_or_the_proxy() {
    let mut vm = Fixture::default().run(&[
        "get_property 'plugin_name' bytes => 0 shop.filter",
        "get_property 'plugin_root_id\0' bytes => 0 root",
        "get_property 'plugin_vm_id' bytes => 0",
        "get_property 'request\0path' bytes => 0 2:request.path",
        "get_property 'request\0path\0' bytes => 0 2:request.path",
        "get_property 0 5000 bytes => 1",
        "set_property 'a\0b' 'c' => 0",
        "call_foreign_function 'other' '' bytes => 1",
        "call_foreign_function 'echo' 'a' bytes => 0 a",
        "call_foreign_function 'echo' 'a' 0 0 => 0",
    ]);
    assert_eq!(events(&mut vm), [r#"set 2 ["a", "b"] c"#]);
}

#[test]
fn a_bad_pointer_is_an_error_and_no_trap() {
    let mut vm = Fixture::default().run(&[
        "log 2 65536 0 => 0",
        "log 2 65536 1 => 6",
        "log 2 -1 2 => 6",
        "log 2 1 -1 => 6",
        "add_header_map_value 0 'a' 65535 2 => 6",
        "set_header_map_pairs 0 -4 8 => 6",
        "get_header_map_size 0 65533 => 6",
        "get_property 'plugin_name' -1 4 => 6",
        "get_current_time_nanoseconds 65529 => 6",
        "http_call 'known' {:method=GET,:path=/,:authority=a} '' {} 1 -1 => 6",
        "wasi.random_get 65535 2 => 21",
        "wasi.fd_write 1 65532 1 number => 21",
        "wasi.environ_get -4 -4 => 21",
        "(global.set $allocation (i32.const 0))",
        "get_property 'plugin_name' bytes => 6",
        "(global.set $allocation (i32.const 65535))",
        "get_property 'plugin_name' bytes => 6",
    ]);
    assert_eq!(events(&mut vm), [""; 0]);
}
