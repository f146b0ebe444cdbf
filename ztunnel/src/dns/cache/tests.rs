// SPDX-License-Identifier: Apache-2.0

use super::super::message::RecordType;
use super::*;

fn query(host: &str, id: u16) -> Query {
    let mut message = Query::for_host(host, RecordType::A)
        .unwrap()
        .bytes()
        .to_vec();
    message::set_id(&mut message, id);
    Query::parse(&message).unwrap()
}

fn record(record_type: u16, seconds: u32, data: &[u8]) -> Vec<u8> {
    let length = u16::try_from(data.len()).unwrap();
    let mut record = vec![0xc0, 0x0c];
    record.extend(record_type.to_be_bytes());
    record.extend([0, 1]);
    record.extend(seconds.to_be_bytes());
    record.extend(length.to_be_bytes());
    record.extend(data);
    record
}

fn address(seconds: u32) -> Vec<u8> {
    record(1, seconds, &[192, 0, 2, 1])
}

/// An SOA record with this TTL and MINIMUM.
fn soa(seconds: u32, minimum: u32) -> Vec<u8> {
    let numbers = [1, 2, 3, 4, minimum].map(u32::to_be_bytes).concat();
    record(6, seconds, &[&[0, 0][..], &numbers].concat())
}

fn response(query: &Query, rcode: u8, answers: &[Vec<u8>], authorities: &[Vec<u8>]) -> Vec<u8> {
    let count = |records: &[Vec<u8>]| u16::try_from(records.len()).unwrap().to_be_bytes();
    let mut message = query.id().to_be_bytes().to_vec();
    message.extend([0x81, 0x80 | rcode, 0, 1]);
    message.extend(count(answers));
    message.extend(count(authorities));
    message.extend([0, 0]);
    message.extend(query.question());
    message.extend([answers.concat(), authorities.concat()].concat());
    message
}

/// The number of seconds for which a response stays cached.
fn cached_for(response: &[u8]) -> u64 {
    let (request, now) = (query("example.com", 1), Instant::now());
    let mut cache = Cache::default();
    cache.insert(&request, Transport::Udp, response, now);
    let is_cached = |seconds: &u64| {
        let then = now + Duration::from_secs(*seconds) - Duration::from_millis(1);
        cache.get(&request, Transport::Udp, then).is_some()
    };
    (1..100).take_while(is_cached).count() as u64
}

#[test]
fn a_cached_response_has_the_query_id_and_the_remaining_ttl() {
    let (request, now) = (query("example.com", 1), Instant::now());
    let answer = |id, first, second| {
        response(
            &query("example.com", id),
            0,
            &[address(first), address(second)],
            &[],
        )
    };
    let mut cache = Cache::default();
    cache.insert(&request, Transport::Udp, &answer(1, 30, 50), now);
    let later = now + Duration::from_millis(12_900);
    let again = cache.get(&query("example.com", 7), Transport::Udp, later);
    assert_eq!(again, Some(answer(7, 18, 38)));
    let at = |seconds| now + Duration::from_secs(seconds);
    assert!(cache.get(&request, Transport::Udp, at(29)).is_some());
    assert!(cache.get(&request, Transport::Udp, at(30)).is_none());
    // Different bytes or a different transport miss.
    assert!(
        cache
            .get(&query("Example.com", 1), Transport::Udp, now)
            .is_none()
    );
    assert!(cache.get(&request, Transport::Tcp, now).is_none());
}

#[test]
fn each_kind_of_response_is_cached_for_its_ttl() {
    let request = query("example.com", 1);
    let ttl = |rcode, answers: &[Vec<u8>], authorities: &[Vec<u8>]| {
        cached_for(&response(&request, rcode, answers, authorities))
    };
    assert_eq!(ttl(0, &[address(5)], &[]), 5);
    assert_eq!(
        ttl(0, &[address(5)], &[soa(3, 1)]),
        3,
        "the minimum TTL applies"
    );
    assert_eq!(ttl(0, &[address(9000)], &[]), 60, "capped at MAX_TTL");
    assert_eq!(ttl(0, &[address(0)], &[]), 0);
    // NXDOMAIN and NODATA.
    assert_eq!(ttl(3, &[], &[soa(20, 7)]), 7);
    assert_eq!(ttl(3, &[], &[soa(4, 7)]), 4);
    assert_eq!(ttl(0, &[], &[soa(20, 7)]), 7);
    assert_eq!(ttl(3, &[], &[]), 0, "no SOA record");
    // Failures.
    assert_eq!(ttl(2, &[], &[soa(20, 7)]), 0);
    assert_eq!(ttl(5, &[address(5)], &[]), 0);
}

#[test]
fn malformed_and_truncated_responses_are_not_cached() {
    let whole = response(&query("example.com", 1), 0, &[address(5)], &[]);
    assert_eq!(cached_for(&whole), 5);
    for end in 0..whole.len() {
        assert_eq!(cached_for(&whole[..end]), 0, "{end} bytes");
    }
    assert_eq!(cached_for(&[&whole[..], &[0]].concat()), 0);
    let mut truncated = whole;
    truncated[2] |= 2;
    assert_eq!(cached_for(&truncated), 0, "TC is set");
}

#[test]
fn the_cache_stays_within_its_entry_and_byte_limits() {
    let now = Instant::now();
    let mut cache = Cache::default();
    for number in 0..2 * MAX_ENTRIES {
        let request = query(&format!("{number}.example.com"), 1);
        cache.insert(
            &request,
            Transport::Udp,
            &response(&request, 0, &[address(50)], &[]),
            now,
        );
    }
    assert_eq!(cache.entries.len(), MAX_ENTRIES);
    let first = query("0.example.com", 1);
    assert!(
        cache.get(&first, Transport::Udp, now).is_none(),
        "the oldest entry was evicted"
    );
    let last = query(&format!("{}.example.com", 2 * MAX_ENTRIES - 1), 1);
    assert!(cache.get(&last, Transport::Udp, now).is_some());
    let many = vec![address(50); 200];
    for number in 0..100 {
        let request = query(&format!("large{number}.example.com"), 1);
        cache.insert(
            &request,
            Transport::Tcp,
            &response(&request, 0, &many, &[]),
            now,
        );
        assert!(cache.bytes <= MAX_BYTES);
    }
    let sizes = cache.entries.iter().map(|(key, entry)| entry.size(key));
    assert_eq!(cache.bytes, sizes.sum::<usize>());
    assert_eq!(cache.order.len(), cache.entries.len());
    // Inserting the same query again does not grow the cache.
    let (before, count) = (cache.bytes, cache.entries.len());
    let again = query("large99.example.com", 1);
    cache.insert(
        &again,
        Transport::Tcp,
        &response(&again, 0, &many, &[]),
        now,
    );
    assert_eq!((cache.bytes, cache.entries.len()), (before, count));
}
