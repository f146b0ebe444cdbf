// SPDX-License-Identifier: Apache-2.0
//! Builds the responses of the lab's DNS server, without I/O. The zone `lab.example` has a name for each kind of
//! response that a DNS proxy could corrupt. The cluster's records are served too; no other name exists.

use std::net::IpAddr;
use std::rc::Rc;

use anyhow::{Result, ensure};

use crate::topology::{TRUST_DOMAIN, external, resolver};
use crate::workloads::dns::cluster::{Record, Records};
use crate::workloads::dns::message;
use crate::workloads::dns::message::{Edns, edns_bytes, header, name_bytes, record_bytes};

/// The zone for names outside the cluster.
pub(crate) const ZONE: &str = "lab.example";
const TTL: u32 = 17;
/// An unassigned EDNS option with arbitrary data.
pub const UNKNOWN_OPTION: (u16, &str) = (65001, "6c6162ff");
/// The longest CNAME chain that is followed.
const MAX_CNAME_CHAIN: usize = 8;
/// The same as CoreDNS.
const CLUSTER_TTL: u32 = 5;
const DEFAULT_UDP_PAYLOAD: usize = 512;
const SERVER_UDP_PAYLOAD: u16 = 1400;
const QNAME_POINTER: [u8; 2] = [0xc0, 12];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// Returns the response to a query, or `None` to drop the query. `cluster` is called only for cluster names.
pub fn respond(
    query: &[u8],
    transport: Transport,
    cluster: impl FnOnce() -> Rc<Records>,
) -> Option<Vec<u8>> {
    let request = ParsedQuery::parse(query).ok()?;
    let (mut name, record_type) = (request.name.clone(), request.record_type);
    let mut reply = Reply {
        owner: QNAME_POINTER.to_vec(),
        ..Reply::default()
    };
    if name.ends_with(&format!(".{TRUST_DOMAIN}.")) {
        match reply.resolve_cluster(&cluster(), name, record_type).ok()? {
            Some(unknown) => name = unknown,
            None => return reply.encode(&request, transport).ok(),
        }
    }
    let subdomain = name
        .strip_suffix(&format!("{ZONE}."))
        .map(|rest| rest.trim_end_matches('.'));
    let built = match subdomain {
        Some("silence") => return None,
        Some("broken") => reply.fail(2),
        Some("refused") => reply.fail(5),
        Some(host) => reply.resolve_host(host, record_type),
        None => reply.negative(3),
    };
    built.ok()?;
    reply.encode(&request, transport).ok()
}

/// The parts of a query that the server uses.
struct ParsedQuery {
    id: u16,
    flags: u16,
    /// In lower case, with a trailing dot.
    name: String,
    record_type: u16,
    question: Vec<u8>,
    edns: Option<Edns>,
}

impl ParsedQuery {
    fn parse(query: &[u8]) -> Result<Self> {
        let parsed = message::Message::parse(query)?;
        ensure!(!parsed.questions.is_empty(), "no question");
        let (encoded, question) = message::first_question(query)?;
        Ok(Self {
            id: parsed.id,
            flags: u16::from_be_bytes([query[2], query[3]]),
            name: question.name.to_ascii_lowercase(),
            record_type: message::type_number(&question.record_type).map_err(anyhow::Error::msg)?,
            question: encoded.to_vec(),
            edns: parsed.edns,
        })
    }
}

#[derive(Default)]
struct Reply {
    /// The owner name for answers: the query name, or the target of a CNAME.
    owner: Vec<u8>,
    rcode: u16,
    answers: Vec<Vec<u8>>,
    authorities: Vec<Vec<u8>>,
    additionals: Vec<Vec<u8>>,
}

impl Reply {
    fn fail(&mut self, rcode: u16) -> Result<()> {
        self.rcode = rcode;
        Ok(())
    }

    /// A negative response with the zone's SOA record, which gives the negative caching TTL.
    fn negative(&mut self, rcode: u16) -> Result<()> {
        self.rcode = rcode;
        let mut data = name_bytes(&format!("ns.{ZONE}"))?;
        data.extend(name_bytes(&format!("admin.{ZONE}"))?);
        for number in [2026_u32, 7200, 1800, 86_400, 33] {
            data.extend(number.to_be_bytes());
        }
        self.authorities
            .push(record_bytes(&name_bytes(ZONE)?, 6, 33, &data)?);
        Ok(())
    }

    fn add_answer(&mut self, owner: &[u8], record_type: u16, data: &[u8]) -> Result<()> {
        self.answers
            .push(record_bytes(owner, record_type, TTL, data)?);
        Ok(())
    }

    /// Answers from the cluster's records, following CNAMEs. Returns the first name that they lack, or `None` if the
    /// response is complete.
    fn resolve_cluster(
        &mut self,
        records: &Records,
        mut name: String,
        query_type: u16,
    ) -> Result<Option<String>> {
        for _ in 0..MAX_CNAME_CHAIN {
            let Some(rrset) = records.get(&name) else {
                return Ok(Some(name));
            };
            let mut alias = None;
            for record in rrset {
                let (record_type, data) = match record {
                    Record::Address(IpAddr::V4(address)) => (1, address.octets().to_vec()),
                    Record::Address(IpAddr::V6(address)) => (28, address.octets().to_vec()),
                    Record::Alias(target) => (5, name_bytes(alias.insert(target))?),
                    Record::Port(port, host) => (
                        33,
                        [&[0, 0, 0, 100][..], &port.to_be_bytes(), &name_bytes(host)?].concat(),
                    ),
                };
                if record_type == query_type || alias.is_some() {
                    self.answers
                        .push(record_bytes(&self.owner, record_type, CLUSTER_TTL, &data)?);
                }
            }
            match alias.filter(|_| query_type != 5) {
                Some(target) => {
                    name = format!("{}.", target.trim_end_matches('.').to_ascii_lowercase())
                }
                None if self.answers.is_empty() => return self.negative(0).map(|()| None),
                None => return Ok(None),
            }
            self.owner = name_bytes(&name)?;
        }
        self.fail(2).map(|()| None)
    }

    fn resolve_host(&mut self, host: &str, record_type: u16) -> Result<()> {
        let owner = self.owner.clone();
        let target = name_bytes(&format!("host.{ZONE}"))?;
        let (v4, v6) = (resolver().v4.octets(), resolver().v6.octets());
        // `host-*` gives each test its own name, because the proxy caches responses.
        let host = match host.split_once('-') {
            Some(("host", _)) => "host",
            _ => host,
        };
        match (host, record_type) {
            ("host", 1) => self.add_answer(&owner, 1, &v4),
            ("host", 28) => self.add_answer(&owner, 28, &v6),
            ("external", 1) => self.add_answer(&owner, 1, &external().v4.octets()),
            ("external", 28) => self.add_answer(&owner, 28, &external().v6.octets()),
            ("alias", 1) => {
                self.add_answer(&owner, 5, &target)?;
                self.add_answer(&target, 1, &v4)
            }
            ("_echo._tcp", 33) => {
                let data = [&[0, 10, 0, 5, 0x23, 0x28][..], &target].concat();
                self.add_answer(&owner, 33, &data)?;
                self.additionals.push(record_bytes(&target, 1, TTL, &v4)?);
                Ok(())
            }
            ("mail", 15) => self.add_answer(&owner, 15, &[&[0, 10][..], &target].concat()),
            ("words" | "host", 16) => {
                self.add_answer(&owner, 16, b"\x0bhello world\x03\xff\x00\x22")
            }
            ("odd", 65280) => self.add_answer(&owner, 65280, b"\x00\x01\xfe\xff"),
            ("many", 1) => (0..100).try_for_each(|n| {
                let address = [10, 78, 0, n];
                self.add_answer(&owner, 1, &address)
            }),
            ("large", 16) => (0..40).try_for_each(|n| {
                let text = [&[99][..], &[b'a' + n % 26; 99]].concat();
                self.add_answer(&owner, 16, &text)
            }),
            (
                "host" | "external" | "alias" | "_echo._tcp" | "mail" | "words" | "odd" | "many"
                | "large",
                _,
            ) => self.negative(0),
            _ => self.negative(3),
        }
    }

    fn encode(self, request: &ParsedQuery, transport: Transport) -> Result<Vec<u8>> {
        const RESPONSE: u16 = 0x8000;
        const AUTHORITATIVE: u16 = 0x0400;
        const TRUNCATED: u16 = 0x0200;
        const RECURSION_AVAILABLE: u16 = 0x0080;
        const AUTHENTIC: u16 = 0x0020;
        let echoed_flags = request.flags & 0x0110;
        let flags = RESPONSE | AUTHORITATIVE | RECURSION_AVAILABLE | AUTHENTIC | echoed_flags;
        let edns = match &request.edns {
            None => Vec::new(),
            Some(edns) => {
                let unknown_option = (UNKNOWN_OPTION.0, UNKNOWN_OPTION.1.to_owned());
                let server_edns = Edns {
                    payload: SERVER_UDP_PAYLOAD,
                    version: 0,
                    dnssec_ok: edns.dnssec_ok,
                    options: edns
                        .options
                        .iter()
                        .cloned()
                        .chain([unknown_option])
                        .collect(),
                };
                edns_bytes(&server_edns, 0)?
            }
        };
        let assemble = |flags: u16, sections: [&[Vec<u8>]; 3]| {
            let [answers, authorities, additionals] = sections;
            let counts = [
                1,
                answers.len() as u16,
                authorities.len() as u16,
                additionals.len() as u16 + u16::from(!edns.is_empty()),
            ];
            let mut bytes = header(request.id, flags | self.rcode, counts);
            bytes.extend(&request.question);
            sections.iter().for_each(|records| {
                bytes.extend(records.concat());
            });
            bytes.extend(&edns);
            bytes
        };
        let bytes = assemble(flags, [&self.answers, &self.authorities, &self.additionals]);
        let payload = request.edns.as_ref().map_or(DEFAULT_UDP_PAYLOAD, |edns| {
            usize::from(edns.payload).max(DEFAULT_UDP_PAYLOAD)
        });
        Ok(match transport {
            Transport::Udp if bytes.len() > payload => assemble(flags | TRUNCATED, [&[], &[], &[]]),
            _ => bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::dns::message::{Message, QuerySpec, query, type_number};

    fn resolve(
        name: &str,
        record_type: &str,
        transport: Transport,
        edns: Option<u16>,
    ) -> Option<Message> {
        let spec = QuerySpec {
            id: 5,
            name,
            record_type: type_number(record_type).unwrap(),
            edns: edns.map(|payload| Edns {
                payload,
                version: 0,
                dnssec_ok: false,
                options: Vec::new(),
            }),
        };
        let alias = |target: &str| Record::Alias(target.to_owned());
        let records = [
            ("web", Record::Address([10, 96, 0, 1].into())),
            (
                "_http._tcp.web",
                Record::Port(80, "web.shop.svc.cluster.local.".to_owned()),
            ),
            ("inner", alias("Web.shop.svc.cluster.local")),
            ("outer", alias("host.lab.example.")),
            ("loop", alias("loop.shop.svc.cluster.local")),
        ];
        let records = records
            .map(|(name, record)| (format!("{name}.shop.svc.cluster.local."), [record].into()));
        let response = respond(&query(&spec).unwrap(), transport, || {
            Rc::new(records.into())
        })?;
        Some(Message::parse(&response).unwrap())
    }

    #[test]
    fn every_kind_of_response_parses() {
        let check = |name: &str, record_type: &str, rcode: &str, counts: [usize; 3]| {
            let name = format!("{name}.{ZONE}");
            let message = resolve(&name, record_type, Transport::Tcp, None).unwrap();
            let actual = [
                message.answers.len(),
                message.authorities.len(),
                message.additionals.len(),
            ];
            assert_eq!(
                (message.rcode.as_str(), actual),
                (rcode, counts),
                "{name} {record_type}"
            );
        };
        check("host", "A", "NOERROR", [1, 0, 0]);
        check("host", "MX", "NOERROR", [0, 1, 0]);
        check("alias", "A", "NOERROR", [2, 0, 0]);
        check("_echo._tcp", "SRV", "NOERROR", [1, 0, 1]);
        check("mail", "MX", "NOERROR", [1, 0, 0]);
        check("odd", "TYPE65280", "NOERROR", [1, 0, 0]);
        check("words", "TXT", "NOERROR", [1, 0, 0]);
        check("words", "A", "NOERROR", [0, 1, 0]);
        check("large", "TXT", "NOERROR", [40, 0, 0]);
        check("none", "A", "NXDOMAIN", [0, 1, 0]);
        check("broken", "A", "SERVFAIL", [0, 0, 0]);
        let unknown_service =
            resolve("echo.shop.svc.cluster.local", "A", Transport::Udp, None).unwrap();
        assert_eq!(unknown_service.rcode, "NXDOMAIN");
        assert_eq!(
            resolve("silence.lab.example", "A", Transport::Udp, None),
            None
        );
    }

    #[test]
    fn cluster_names_resolve_and_cnames_are_followed() {
        for (name, record_type, rcode, expected) in [
            ("WEB", "A", "NOERROR", &["10.96.0.1"][..]),
            ("web", "AAAA", "NOERROR", &[]),
            (
                "_http._tcp.web",
                "SRV",
                "NOERROR",
                &["0 100 80 web.shop.svc.cluster.local."],
            ),
            ("inner", "A", "NOERROR", &["10.96.0.1"]),
            ("outer", "A", "NOERROR", &["10.77.0.53"]),
            ("outer", "CNAME", "NOERROR", &["host.lab.example."]),
            ("loop", "A", "SERVFAIL", &[]),
        ] {
            let name = format!("{name}.shop.svc.cluster.local");
            let message = resolve(&name, record_type, Transport::Tcp, None).unwrap();
            assert_eq!(message.rcode, rcode, "{name}");
            assert_eq!(message.data(record_type), expected, "{name}");
        }
    }

    #[test]
    fn name_with_unprintable_bytes_is_echoed() {
        let question = b"\x02\xff\x01\x00\x00\x01\x00\x01";
        let query = [&header(5, 0, [1, 0, 0, 0])[..], question].concat();
        let response = respond(&query, Transport::Udp, Rc::default).unwrap();
        assert!(response[12..].starts_with(question));
        assert_eq!(Message::parse(&response).unwrap().rcode, "NXDOMAIN");
    }

    #[test]
    fn oversized_udp_response_is_truncated() {
        let large = |transport, edns| resolve("large.lab.example", "TXT", transport, edns).unwrap();
        assert!(large(Transport::Udp, None).has_flag("tc"));
        assert!(large(Transport::Udp, Some(1232)).has_flag("tc"));
        assert_eq!(large(Transport::Udp, Some(8000)).answers.len(), 40);
        assert!(!large(Transport::Tcp, None).has_flag("tc"));
    }
}
