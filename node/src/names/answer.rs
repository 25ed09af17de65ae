//! Parses DNS queries and builds their responses.

use std::net::{IpAddr, SocketAddr};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{
            A, AAAA, SOA, SVCB,
            svcb::{IpHint, SvcParamKey, SvcParamValue},
        },
    },
};
use opus_apps::AppRef;

/// TTL of records, seconds. A client may keep using a failed replica for this long.
const TTL_S: u32 = 3;
/// TTL of negative responses, seconds.
const NEGATIVE_TTL_S: u32 = 5;
/// Maximum UDP payload that avoids fragmentation on any network, bytes.
const PAYLOAD_MAX: u16 = 1_232;
/// Maximum UDP payload without EDNS, bytes.
const PLAIN_MAX: u16 = 512;

/// The subject of a query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum QueryTarget {
    /// The replicas of an application.
    App(AppRef, RecordType),
    /// The zone itself.
    Zone(RecordType),
    /// A name that no application can have.
    Nothing,
    /// An unsupported query, with its response code.
    Refused(ResponseCode),
}

/// Classifies a query for `zone`.
pub(super) fn read(request: &Message, zone: &Name) -> QueryTarget {
    let [query] = &request.queries[..] else {
        return QueryTarget::Refused(ResponseCode::FormErr);
    };
    if request.metadata.op_code != OpCode::Query {
        return QueryTarget::Refused(ResponseCode::NotImp);
    }
    if !zone.zone_of(query.name()) || query.query_class() != DNSClass::IN {
        return QueryTarget::Refused(ResponseCode::Refused);
    }
    let kind = query.query_type();
    if matches!(kind, RecordType::ANY | RecordType::AXFR | RecordType::IXFR) {
        return QueryTarget::Refused(ResponseCode::NotImp);
    }
    let depth = usize::from(query.name().num_labels() - zone.num_labels());
    let labels: Option<Vec<String>> = query
        .name()
        .iter()
        .take(depth)
        .map(|label| String::from_utf8(label.to_ascii_lowercase()).ok())
        .collect();
    if depth == 0 {
        return QueryTarget::Zone(kind);
    }
    let app = labels.filter(|labels| labels.len() <= 2);
    let app = app.and_then(|labels| labels.join(".").parse().ok());
    app.map_or(QueryTarget::Nothing, |app| QueryTarget::App(app, kind))
}

/// Creates a response without records.
fn blank(request: &Message, code: ResponseCode) -> Message {
    let mut answer = Message::new(
        request.metadata.id,
        MessageType::Response,
        request.metadata.op_code,
    );
    answer.metadata.recursion_desired = request.metadata.recursion_desired;
    answer.metadata.response_code = code;
    answer.queries.clone_from(&request.queries);
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD_MAX);
        answer.set_edns(edns);
    }
    answer
}

/// Creates an error response.
pub(super) fn refuse(request: &Message, code: ResponseCode) -> Message {
    blank(request, code)
}

/// Creates a cacheable negative response: NODATA if the name `exists`, else NXDOMAIN.
pub(super) fn nothing(request: &Message, zone: &Name, exists: bool) -> Message {
    let code = if exists {
        ResponseCode::NoError
    } else {
        ResponseCode::NXDomain
    };
    let mut answer = blank(request, code);
    answer.metadata.authoritative = true;
    answer.add_authority(soa(zone));
    answer
}

/// Answers a query for the zone's apex.
pub(super) fn of_zone(request: &Message, zone: &Name, kind: RecordType) -> Message {
    if kind != RecordType::SOA {
        return nothing(request, zone, true);
    }
    let mut answer = blank(request, ResponseCode::NoError);
    answer.metadata.authoritative = true;
    answer.add_answer(soa(zone));
    answer
}

/// Answers with the addresses of replicas, in the order in which a client should try them.
pub(super) fn addresses(
    request: &Message,
    zone: &Name,
    kind: RecordType,
    addresses: &[SocketAddr],
) -> Message {
    let mut answer = blank(request, ResponseCode::NoError);
    answer.metadata.authoritative = true;
    let name = request.queries.first().map(Query::name);
    let name = name.cloned().unwrap_or_default();
    let mut rdata: Vec<RData> = Vec::new();
    for (rank, &address) in (1..).zip(addresses) {
        if let Some(data) = record(kind, rank, address).filter(|data| !rdata.contains(data)) {
            rdata.push(data);
        }
    }
    if rdata.is_empty() {
        return nothing(request, zone, true);
    }
    let records = rdata.into_iter();
    answer.add_answers(records.map(|data| Record::from_rdata(name.clone(), TTL_S, data)));
    answer
}

fn record(kind: RecordType, rank: u16, address: SocketAddr) -> Option<RData> {
    match (kind, address.ip()) {
        (RecordType::A, IpAddr::V4(ip)) => Some(RData::A(A(ip))),
        (RecordType::AAAA, IpAddr::V6(ip)) => Some(RData::AAAA(AAAA(ip))),
        (RecordType::SVCB, ip) => {
            let port = (SvcParamKey::Port, SvcParamValue::Port(address.port()));
            let hint = match ip {
                IpAddr::V4(ip) => (
                    SvcParamKey::Ipv4Hint,
                    SvcParamValue::Ipv4Hint(IpHint(vec![A(ip)])),
                ),
                IpAddr::V6(ip) => (
                    SvcParamKey::Ipv6Hint,
                    SvcParamValue::Ipv6Hint(IpHint(vec![AAAA(ip)])),
                ),
            };
            Some(RData::SVCB(SVCB::new(rank, Name::root(), vec![port, hint])))
        }
        _ => None,
    }
}

fn soa(zone: &Name) -> Record {
    let minimum = NEGATIVE_TTL_S;
    let (refresh, retry, expire) = (3_600, 600, 86_400);
    let data = SOA::new(
        zone.clone(),
        zone.clone(),
        1,
        refresh,
        retry,
        expire,
        minimum,
    );
    Record::from_rdata(zone.clone(), NEGATIVE_TTL_S, RData::SOA(data))
}

/// Encodes a response for UDP, truncated if it exceeds the client's limit.
pub(super) fn datagram(request: &Message, answer: &Message) -> Option<Vec<u8>> {
    let limit = request.edns.as_ref().map_or(PLAIN_MAX, Edns::max_payload);
    let limit = limit.clamp(PLAIN_MAX, PAYLOAD_MAX);
    let bytes = answer.to_vec().ok()?;
    if bytes.len() <= usize::from(limit) {
        return Some(bytes);
    }
    truncated(request)
}

/// Encodes a truncated response, which makes the client retry over TCP.
pub(super) fn truncated(request: &Message) -> Option<Vec<u8>> {
    let mut answer = blank(request, ResponseCode::NoError);
    answer.metadata.truncation = true;
    answer.to_vec().ok()
}

#[cfg(test)]
mod tests {
    use std::str::FromStr;

    use super::*;

    fn request(name: &str, kind: RecordType) -> Message {
        let mut request = Message::query();
        request.add_query(Query::query(Name::from_str(name).unwrap(), kind));
        request
    }

    fn zone() -> Name {
        Name::from_str("opus.").unwrap()
    }

    #[test]
    fn classifies_queries_ignoring_case() {
        let owner = "a".repeat(52);
        let asked = |name: &str, kind| read(&request(name, kind), &zone());
        let whole = format!("kv.{owner}");
        assert_eq!(
            asked(&format!("Kv.{}.OPUS.", owner.to_uppercase()), RecordType::A),
            QueryTarget::App(whole.parse().unwrap(), RecordType::A)
        );
        assert_eq!(
            asked("kv.opus.", RecordType::AAAA),
            QueryTarget::App("kv".parse().unwrap(), RecordType::AAAA)
        );
        for nothing in ["a.b.c.opus.", "kv.short.opus.", "_x.opus."] {
            assert_eq!(
                asked(nothing, RecordType::A),
                QueryTarget::Nothing,
                "{nothing}"
            );
        }
        assert_eq!(
            asked("opus.", RecordType::SOA),
            QueryTarget::Zone(RecordType::SOA)
        );
        let refused = [
            ("kv.example.", RecordType::A, ResponseCode::Refused),
            ("kv.opus.", RecordType::ANY, ResponseCode::NotImp),
            ("kv.opus.", RecordType::AXFR, ResponseCode::NotImp),
        ];
        for (name, kind, code) in refused {
            assert_eq!(asked(name, kind), QueryTarget::Refused(code));
        }
    }

    #[test]
    fn record_types_include_matching_addresses() {
        let at: Vec<SocketAddr> = ["192.0.2.1:80", "192.0.2.1:81", "[2001:db8::1]:80"]
            .map(|address| address.parse().unwrap())
            .into();
        let count_of = |kind| {
            let answer = addresses(&request("kv.opus.", kind), &zone(), kind, &at);
            let bytes = answer.to_vec().unwrap();
            Message::from_vec(&bytes).unwrap().answers.len()
        };
        let kinds = [
            (RecordType::A, 1),
            (RecordType::AAAA, 1),
            (RecordType::SVCB, 3),
            (RecordType::TXT, 0),
        ];
        for (kind, count) in kinds {
            assert_eq!(count_of(kind), count, "{kind}");
        }
    }

    #[test]
    fn truncates_responses_beyond_the_client_limit() {
        let address = |port| SocketAddr::from(([192, 0, 2, 1], port));
        let many: Vec<SocketAddr> = (1..40).map(address).collect();
        let mut asks = request("kv.opus.", RecordType::SVCB);
        let answer = addresses(&asks, &zone(), RecordType::SVCB, &many);
        let short = Message::from_vec(&datagram(&asks, &answer).unwrap()).unwrap();
        assert!(short.metadata.truncation && short.answers.is_empty());
        let mut edns = Edns::new();
        edns.set_max_payload(4_096);
        asks.set_edns(edns);
        let few = addresses(&asks, &zone(), RecordType::SVCB, &many[..9]);
        let whole = Message::from_vec(&datagram(&asks, &few).unwrap()).unwrap();
        assert_eq!(whole.answers.len(), 9);
    }
}
