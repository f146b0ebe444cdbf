// SPDX-License-Identifier: Apache-2.0

use super::*;

#[derive(Debug, Default)]
struct NoFilter;

impl TapFilter for NoFilter {
    const KEYS: &str = "own";

    fn set(&mut self, _: &str, _: &str) -> Result<(), ParamError> {
        Err(ParamError::UnknownKey)
    }
}

fn params(query: &str) -> Result<TapParams<NoFilter>, String> {
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let pairs = pairs.map(|(key, value)| (key.into(), value.into()));
    TapParams::parse(&pairs.collect::<Vec<_>>())
}

fn subscribe(query: &str) -> (Arc<Taps<NoFilter>>, mpsc::Receiver<Bytes>) {
    let taps = Arc::<Taps<NoFilter>>::default();
    assert!(!taps.has_subscribers());
    let lines = taps.subscribe(params(query).unwrap()).unwrap();
    (taps, lines)
}

fn publish(taps: &Taps<NoFilter>, events: usize) {
    for _ in 0..events {
        taps.publish(&Peers::default(), |_| true, |_| json_line(&1));
    }
}

fn queued(lines: &mut mpsc::Receiver<Bytes>) -> String {
    let lines = std::iter::from_fn(|| lines.try_recv().ok());
    String::from_utf8(lines.flatten().collect()).unwrap()
}

#[test]
fn selectors_match_the_client_the_server_or_either() {
    let peer = |namespace, workload, pod| Peer {
        namespace,
        workload,
        pod,
        ..Peer::default()
    };
    let peers = Peers {
        client: peer("front", "web", "web-1"),
        server: peer("back", "cart", "cart-1"),
        service_namespace: "shop",
        service_name: "basket",
        ..Peers::default()
    };
    for (query, expected) in [
        ("", true),
        ("resource=namespace/front", true),
        ("resource=namespace/back", true),
        ("resource=namespace/shop", true),
        ("resource=namespace/other", false),
        ("resource=workload/front/web", true),
        ("resource=workload/back/web", false),
        ("resource=pod/back/cart-1", true),
        ("resource=pod/back/cart", false),
        ("resource=service/shop/basket", true),
        ("resource=service/back/cart", false),
        ("from=pod/front/web-1&to=workload/back/cart", true),
        ("from=namespace/back", false),
        ("from=namespace/front&to=namespace/front", false),
    ] {
        assert_eq!(params(query).unwrap().matches(&peers), expected, "{query}");
    }
}

#[test]
fn errors_name_the_invalid_parameter() {
    let unknown = params("colour=red").unwrap_err();
    assert!(unknown.contains("\"colour\", expected one of own, resource"));
    for query in [
        "limit=0",
        "seconds=601",
        "max_rps=0",
        "follow=yes",
        "to=pod/web",
        "to=namespace/",
        "from=service/shop/web",
    ] {
        let error = params(query).unwrap_err();
        assert_eq!(error, format!("invalid parameter {query}"));
    }
}

#[test]
fn only_a_following_tap_has_no_default_limits() {
    let limits = |query| {
        let params = params(query).unwrap();
        (params.max_events(), params.duration().as_secs())
    };
    assert_eq!(limits(""), (1000, 60));
    assert_eq!(limits("follow=true"), (u64::MAX, u64::MAX));
    assert_eq!(limits("follow=true&limit=2&seconds=3"), (2, 3));
}

#[test]
fn a_tap_ends_at_its_event_limit() {
    let (taps, mut lines) = subscribe("limit=2");
    publish(&taps, 3);
    assert!(!taps.has_subscribers());
    assert_eq!(queued(&mut lines), "1\n1\n");
    assert!(lines.is_closed());
}

#[test]
fn a_slow_subscriber_gets_the_count_of_missed_events() {
    let (taps, mut lines) = subscribe("");
    publish(&taps, QUEUE_LINES + 3);
    assert_eq!(queued(&mut lines), "1\n".repeat(QUEUE_LINES));
    publish(&taps, 1);
    assert_eq!(queued(&mut lines), "{\"missed\":3}\n1\n");
}

#[test]
fn subscribers_are_limited_and_closed_ones_are_removed() {
    let taps = Arc::<Taps<NoFilter>>::default();
    let subscribe = || taps.subscribe(TapParams::default());
    let mut subscribers: Vec<_> = (0..MAX_SUBSCRIBERS).map(|_| subscribe().unwrap()).collect();
    assert!(subscribe().is_none());
    subscribers.pop();
    assert!(subscribe().is_some());
    taps.close_all();
    assert!(!taps.has_subscribers() && subscribers[0].is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_following_subscriber_gets_status_lines_without_further_events() {
    let (taps, mut lines) = subscribe("follow=true&max_rps=2");
    publish(&taps, 5);
    assert_eq!(queued(&mut lines), "{\"established\":true}\n1\n1\n");
    let status = lines.recv().await.unwrap();
    assert_eq!(status, "{\"missed\":0,\"skipped\":3}\n");
    assert_eq!(lines.recv().await.unwrap(), "{\"missed\":0}\n");
    publish(&taps, 1);
    assert_eq!(queued(&mut lines), "1\n");
    drop(lines);
    sleep(STATUS_INTERVAL * 2).await;
    assert!(!taps.has_subscribers());
}

#[tokio::test(start_paused = true)]
async fn a_following_subscriber_that_stops_reading_is_removed() {
    let (taps, _lines) = subscribe("follow=true");
    publish(&taps, QUEUE_LINES);
    sleep(STATUS_INTERVAL * (MAX_UNSENT_STATUS_LINES - 1)).await;
    assert!(taps.has_subscribers());
    sleep(STATUS_INTERVAL * 2).await;
    assert!(!taps.has_subscribers());
}
