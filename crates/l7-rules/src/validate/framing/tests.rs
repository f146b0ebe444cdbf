// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;

const MAX_HEAD_BYTES: usize = 1024;

/// Feeds `chunks` to a new validator. Returns the result for each head, and the final state.
fn feed_all<'b>(chunks: impl IntoIterator<Item = &'b [u8]>) -> (Vec<FramingResult>, State) {
    let mut framing = FramingValidator::new(MAX_HEAD_BYTES);
    let mut results = Vec::new();
    for chunk in chunks {
        framing.feed(chunk, |result| results.push(result));
    }
    (results, framing.state)
}

#[track_caller]
fn check(bytes: &str, results: &[FramingResult], state: State) {
    let expected = (results.to_vec(), state);
    assert_eq!(feed_all([bytes.as_bytes()]), expected, "{bytes:?}");
    let single = bytes.as_bytes().chunks(1);
    assert_eq!(feed_all(single), expected, "{bytes:?} byte by byte");
}

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";

#[test]
fn finds_the_next_head_after_every_kind_of_body() {
    let valid = Ok(());
    check(GET, &[valid], State::Head);
    check(&format!("{GET}\r\n{GET}"), &[valid; 2], State::Head);
    check("GET / HTTP/1.1\r\nHost: a\r\n", &[], State::Head);
    let post = "POST / HTTP/1.1\r\nContent-Length: 28\r\n\r\n";
    // A body that looks like a request is not parsed as one.
    check(&format!("{post}{GET}"), &[valid], State::Body(28 - 27));
    check(&format!("{post}{GET}.{GET}"), &[valid; 2], State::Head);
    let chunked = "POST / HTTP/1.1\r\ntransfer-encoding:chunked\r\n\r\n";
    check(
        &format!("{chunked}1B;x=\"y\"\r\n{GET}\r\n0\r\nx: y\r\n\r\n{GET}"),
        &[valid; 2],
        State::Head,
    );
    check(&format!("{chunked}5\r\nab"), &[valid], State::Chunk(5));
    check(&format!("{chunked}0\r\n"), &[valid], State::Trailers(0));
}

#[test]
fn ambiguous_framing_invalidates_the_connection() {
    for (headers, error) in [
        (
            "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
            InvalidRequest::ContentLength,
        ),
        (
            "transfer-encoding: chunked\r\ncontent-length: 3\r\n",
            InvalidRequest::ContentLength,
        ),
        (
            "Content-Length: 3\r\nContent-Length: 3\r\n",
            InvalidRequest::ContentLength,
        ),
        ("Content-Length: +3\r\n", InvalidRequest::ContentLength),
        ("Content-Length: 3, 3\r\n", InvalidRequest::ContentLength),
        ("Content-Length: 0x3\r\n", InvalidRequest::ContentLength),
        ("Content-Length:\r\n", InvalidRequest::ContentLength),
        (
            "Content-Length: 99999999999999999999\r\n",
            InvalidRequest::ContentLength,
        ),
        ("X: a\r\n b\r\n", InvalidRequest::LineFolding),
        (
            "X: a\r\n\tContent-Length: 3\r\n",
            InvalidRequest::LineFolding,
        ),
        ("X: a\n", InvalidRequest::BadLine),
        ("X: a\rContent-Length: 3\r\n", InvalidRequest::BadLine),
        ("X: a\0b\r\n", InvalidRequest::BadLine),
        ("X\r\n", InvalidRequest::BadLine),
    ] {
        let bytes = format!("POST / HTTP/1.1\r\nHost: a\r\n{headers}\r\n{GET}");
        check(&bytes, &[Err(error)], State::Invalid);
        // Also after a valid request.
        check(
            &format!("{GET}{bytes}"),
            &[Ok(()), Err(error)],
            State::Invalid,
        );
    }
    check(
        "GET / HTTP/1.1\n\n",
        &[Err(InvalidRequest::BadLine)],
        State::Invalid,
    );
}

#[test]
fn malformed_chunked_body_invalidates_the_connection() {
    for body in [
        "\r\n",
        "x\r\n",
        "+5\r\n",
        "5 \r\n",
        "5\n",
        "-1\r\n",
        "10000000000000000\r\n",
        "5\r;\r\n",
        "ffffffffffffffff\r\n",
        "0\r\nx: a\n\r\n",
        "0\r\nx\0y: a\r\n",
    ] {
        let bytes = format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{body}");
        check(&bytes, &[Ok(())], State::Invalid);
    }
    let long = format!("0;{}", "x".repeat(MAX_LINE_BYTES));
    let bytes = format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{long}");
    assert_eq!(feed_all([bytes.as_bytes()]).1, State::Invalid);
    let trailers = format!("x: {}\r\n", "y".repeat(1000)).repeat(20);
    let bytes = format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n{trailers}");
    assert_eq!(feed_all([bytes.as_bytes()]).1, State::Invalid);
}

#[test]
fn an_endless_head_is_not_buffered() {
    let mut framing = FramingValidator::new(MAX_HEAD_BYTES);
    let mut results = Vec::new();
    for _ in 0..10 {
        framing.feed(&[b'a'; 1000], |result| results.push(result));
    }
    assert_eq!(results, [Err(InvalidRequest::HeadersTooLarge)]);
    assert_eq!(
        (framing.state, framing.partial.capacity()),
        (State::Invalid, 0)
    );
}

/// Generates valid and invalid messages from fragments.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let parts = prop::sample::select(vec![
        "GET / HTTP/1.1\r\n",
        "Host: a\r\n",
        "Content-Length: 5\r\n",
        "Content-Length: 0\r\n",
        "Transfer-Encoding: chunked\r\n",
        "\r\n",
        "\n",
        "\r",
        "5\r\n",
        "0\r\n",
        "hello",
        " ",
        ":",
        "x: y\r\n",
        "\0",
    ]);
    prop::collection::vec(parts, 0..24).prop_map(|parts| parts.concat().into_bytes())
}

proptest! {
    #[test]
    fn results_do_not_depend_on_how_input_is_split(bytes in bytes(), splits in prop::collection::vec(0..200_usize, 0..8)) {
        let mut splits: Vec<_> = splits.into_iter().filter(|split| *split <= bytes.len()).collect();
        splits.sort_unstable();
        let mut chunks = Vec::new();
        let mut from = 0;
        for split in splits.into_iter().chain([bytes.len()]) {
            chunks.push(&bytes[from..split]);
            from = split;
        }
        prop_assert_eq!(feed_all(chunks), feed_all([&*bytes]));
    }
}

#[test]
fn an_oversized_head_is_rejected_however_it_is_split() {
    let head_of_length = |length: usize| {
        let shortest = "GET / HTTP/1.1\r\nHost: a\r\nx: \r\n\r\n".len();
        let filled = "x".repeat(length - shortest);
        format!("GET / HTTP/1.1\r\nHost: a\r\nx: {filled}\r\n\r\n")
    };
    check(&head_of_length(MAX_HEAD_BYTES), &[Ok(())], State::Head);
    let rejected = [Err(InvalidRequest::HeadersTooLarge)];
    check(
        &head_of_length(MAX_HEAD_BYTES + 1),
        &rejected,
        State::Invalid,
    );
    check(
        &format!("{}{GET}", head_of_length(MAX_HEAD_BYTES + 1)),
        &rejected,
        State::Invalid,
    );
}
