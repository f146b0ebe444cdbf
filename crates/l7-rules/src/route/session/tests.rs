// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;
use crate::route::Protocol;

fn rule() -> RuleName {
    RuleName {
        kind: "HTTPRoute".into(),
        namespace: "shop".into(),
        route: "cart".into(),
        rule: "#0".into(),
    }
}

fn service(hostname: &str, port: u16) -> Destination {
    Destination {
        namespace: "shop".into(),
        hostname: hostname.into(),
        port,
        protocol: Protocol::Http1,
        policy: Default::default(),
    }
}

fn pod(workload: &str, port: u16) -> Endpoint {
    Endpoint {
        workload: workload.into(),
        port,
    }
}

fn session(carrier: Wire, name: &str, absolute: i64, idle: i64) -> Session {
    let time = |seconds| (seconds > 0).then_some(prost_types::Duration { seconds, nanos: 0 });
    let wire = SessionPersistence {
        session_cookie: false,
        cookie_path: String::new(),
        name: name.into(),
        carrier: carrier.into(),
        absolute_timeout: time(absolute),
        idle_timeout: time(idle),
    };
    Session::compile(&wire, &rule()).unwrap()
}

/// The name and value of the header that the session adds to a response, if any.
fn issued(
    session: &Session,
    pin: Option<SessionPin>,
    endpoint: &Endpoint,
    now: u32,
) -> Option<(String, String)> {
    let mut headers = HeaderMap::new();
    session.write(
        pin,
        &service("cart", 80),
        endpoint,
        UnixTime(now),
        &mut headers,
    );
    let (name, value) = headers.iter().next()?;
    Some((name.to_string(), value.to_str().unwrap().to_owned()))
}

fn sent(name: &str, value: &str) -> HeaderMap {
    let name: HeaderName = name.parse().unwrap();
    HeaderMap::from_iter([(name, value.parse().unwrap())])
}

#[test]
fn cookie_pins_the_client_to_its_endpoint() {
    let session = session(Wire::Cookie, "my", 0, 0);
    let (name, value) = issued(&session, None, &pod("pod", 8080), 1000).unwrap();
    assert_eq!(name, "set-cookie");
    let (token, attributes) = value.split_once(';').unwrap();
    assert_eq!(attributes, " Path=/; HttpOnly; SameSite=Lax");
    assert!(
        token.starts_with("my=") && token.len() == 3 + ENCODED_LEN,
        "{token}"
    );
    for cookies in [
        token.to_owned(),
        format!("a=b;  {token} ; my=x"),
        format!("my=bad; my; {token}"),
    ] {
        let pin = session
            .read(&sent("cookie", &cookies), UnixTime(5000))
            .unwrap();
        assert!(
            pin.matches_destination(&service("cart", 80))
                && pin.matches_endpoint(&pod("pod", 8080)),
            "{cookies}"
        );
        assert!(
            !pin.matches_destination(&service("cart", 81))
                && !pin.matches_destination(&service("other", 80))
        );
        assert!(
            !pin.matches_endpoint(&pod("pod", 8081)) && !pin.matches_endpoint(&pod("po", 8080))
        );
        // The client's token is still current.
        assert_eq!(issued(&session, Some(pin), &pod("pod", 8080), 5000), None);
        // Its endpoint is gone, so another one served it.
        assert!(issued(&session, Some(pin), &pod("other", 8080), 5000).is_some());
    }
    for cookies in [
        format!("my2={token}"),
        format!("MY{}", &token[2..]),
        "my=".into(),
        "my".into(),
    ] {
        assert_eq!(
            session.read(&sent("cookie", &cookies), UnixTime(5000)),
            None,
            "{cookies}"
        );
    }
}

#[test]
fn header_pins_the_client_to_its_endpoint() {
    let session = session(Wire::Header, "X-Session", 0, 0);
    let (name, token) = issued(&session, None, &pod("pod", 8080), 1000).unwrap();
    assert_eq!((name.as_str(), token.len()), ("x-session", ENCODED_LEN));
    let pin = session
        .read(&sent("x-session", &token), UnixTime(1000))
        .unwrap();
    assert!(pin.matches_endpoint(&pod("pod", 8080)));
    assert_eq!(
        session.read(
            &sent("cookie", &format!("x-session={token}")),
            UnixTime(1000)
        ),
        None
    );
}

#[test]
fn sessions_expire() {
    let session = session(Wire::Cookie, "my", 100, 20);
    let (_, value) = issued(&session, None, &pod("pod", 1), 1000).unwrap();
    assert!(value.ends_with("; Max-Age=100"), "{value}");
    let cookie = value.split(';').next().unwrap().to_owned();
    let read = |cookie: &str, now| session.read(&sent("cookie", cookie), UnixTime(now));
    assert!(read(&cookie, 1019).is_some());
    assert_eq!(read(&cookie, 1020), None, "idle");
    assert_eq!(read(&cookie, 999), None, "from the future");
    // Use extends the session, up to its absolute timeout.
    let pin = read(&cookie, 1004);
    assert_eq!(issued(&session, pin, &pod("pod", 1), 1004), None);
    let (_, value) = issued(&session, read(&cookie, 1015), &pod("pod", 1), 1015).unwrap();
    assert!(value.ends_with("; Max-Age=85"), "{value}");
    let used = value.split(';').next().unwrap();
    assert!(read(used, 1034).is_some());
    assert_eq!(read(used, 1035), None);
}

#[test]
fn default_cookie_name_is_unique_per_rule() {
    let (_, value) = issued(&session(Wire::Cookie, "", 0, 0), None, &pod("pod", 1), 1).unwrap();
    assert!(value.starts_with("culvert-"), "{value}");
    let mut other = rule();
    other.rule = "#1".into();
    let names = [rule(), other].map(|rule| {
        match Session::compile(&SessionPersistence::default(), &rule)
            .unwrap()
            .carrier
        {
            Carrier::Cookie { name, .. } => name,
            Carrier::Header(name) => panic!("{name}"),
        }
    });
    assert_ne!(names[0], names[1]);
}

#[test]
fn invalid_config_reports_the_cause() {
    let error = |change: fn(&mut SessionPersistence)| {
        let mut wire = SessionPersistence::default();
        change(&mut wire);
        Session::compile(&wire, &rule()).unwrap_err()
    };
    assert_eq!(
        error(|wire| wire.name = "a;b".into()),
        "session persistence: \"a;b\" is not a valid cookie name"
    );
    for (name, expected) in [
        ("Host", "the host header can only be changed with a rewrite"),
        (
            "Content-Length",
            "content-length is a hop-by-hop or framing header and cannot be modified",
        ),
        ("Set-Cookie", "set-cookie is reserved for cookies"),
        ("a;b", "\"a;b\" is not a valid header name"),
    ] {
        let wire = SessionPersistence {
            name: name.into(),
            carrier: Wire::Header.into(),
            ..SessionPersistence::default()
        };
        let error = Session::compile(&wire, &rule()).unwrap_err();
        assert_eq!(error, format!("session persistence: {expected}"));
    }
    assert_eq!(
        error(|wire| wire.carrier = 7),
        "session persistence: carrier 7 is not supported"
    );
    let negative = |wire: &mut SessionPersistence| {
        wire.idle_timeout = Some(prost_types::Duration {
            seconds: -1,
            nanos: 0,
        })
    };
    assert_eq!(
        error(negative),
        "session persistence: the idle timeout is not a valid duration"
    );
}

proptest! {
    #[test]
    fn tokens_round_trip(destination: u64, endpoint: u64, created: u32, last_used: u32) {
        let pin = SessionPin { destination, endpoint, created: UnixTime(created), last_used: UnixTime(last_used) };
        let token = pin.encode();
        prop_assert_eq!(token.len(), ENCODED_LEN);
        prop_assert_eq!(SessionPin::decode(token.as_bytes()), Some(pin));
    }

    #[test]
    fn token_encoding_is_canonical(token in "[A-Za-z0-9_-]{34}") {
        if let Some(pin) = SessionPin::decode(token.as_bytes()) {
            prop_assert_eq!(pin.encode(), token);
        }
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(token in prop::collection::vec(any::<u8>(), 0..60)) {
        if let Some(pin) = SessionPin::decode(&token) {
            prop_assert_eq!(pin.encode().into_bytes(), token);
        }
    }
}
