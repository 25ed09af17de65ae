//! Parses DNS queries and builds their responses.

use std::net::IpAddr;

use hickory_proto::{
    op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{
            SOA,
            opt::{ClientSubnet, EdnsCode, EdnsOption},
        },
    },
    serialize::binary::{BinDecodable, BinDecoder},
};
use opus_apps::AppRef;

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
    /// One replica of an application, by its label.
    Replica(String, AppRef, RecordType),
    /// An owner. The name has no records, but must exist for those below it (RFC 8020). This node
    /// cannot know all of them, since it finds services through Kademlia.
    Owner,
    /// The zone itself.
    Zone(RecordType),
    /// A name that no application can have.
    Nothing,
    /// An unsupported query, with its response code.
    Refused(ResponseCode),
}

impl QueryTarget {
    /// The application that must be looked up.
    pub(super) const fn app(&self) -> Option<&AppRef> {
        match self {
            Self::App(app, _) | Self::Replica(_, app, _) => Some(app),
            Self::Owner | Self::Zone(_) | Self::Nothing | Self::Refused(_) => None,
        }
    }
}

/// Decodes a message. If its records are invalid, as with two OPT records, returns its question
/// marked with FORMERR. Silence would suggest that the server lacks EDNS (RFC 6891, section 7).
pub(super) fn decode(bytes: &[u8]) -> Option<Message> {
    if let Ok(message) = Message::from_vec(bytes) {
        return Some(message);
    }
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    if counts.queries != 1 || counts.additionals == 0 {
        return None;
    }
    let mut message = Message::new(metadata.id, metadata.message_type, metadata.op_code);
    message.metadata.recursion_desired = metadata.recursion_desired;
    message.metadata.response_code = ResponseCode::FormErr;
    message.add_query(Query::read(&mut decoder).ok()?);
    message.set_edns(Edns::new());
    Some(message)
}

/// Classifies a query for `zone`.
pub(super) fn read(request: &Message, zone: &Name) -> QueryTarget {
    if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
        return QueryTarget::Refused(ResponseCode::BADVERS);
    }
    if request.metadata.response_code == ResponseCode::FormErr {
        return QueryTarget::Refused(ResponseCode::FormErr);
    }
    if request.metadata.op_code != OpCode::Query {
        return QueryTarget::Refused(ResponseCode::NotImp);
    }
    let [query] = &request.queries[..] else {
        return QueryTarget::Refused(ResponseCode::FormErr);
    };
    if !zone.zone_of(query.name()) || query.query_class() != DNSClass::IN {
        return QueryTarget::Refused(ResponseCode::Refused);
    }
    let kind = query.query_type();
    if matches!(kind, RecordType::ANY | RecordType::AXFR | RecordType::IXFR) {
        return QueryTarget::Refused(ResponseCode::NotImp);
    }
    // Unlike `num_labels`, this also counts a leading asterisk.
    let depth = query.name().iter().count() - zone.iter().count();
    let labels = query.name().iter().take(depth);
    let labels = labels.map(|label| String::from_utf8(label.to_ascii_lowercase()).ok());
    let labels = labels.map(|label| label.filter(|it| !it.contains('.')));
    let Some(labels) = labels.collect::<Option<Vec<String>>>() else {
        return QueryTarget::Nothing;
    };
    let app = |labels: &[String]| {
        let name = labels.join(".");
        // A query is not pasted text.
        AppRef::from_input(&name)
            .ok()
            .filter(|it| it.to_string() == name)
    };
    let target = match &labels[..] {
        [] => Some(QueryTarget::Zone(kind)),
        [owner] if format!("a.{owner}").parse::<AppRef>().is_ok() => Some(QueryTarget::Owner),
        [replica, full @ ..] if full.len() == 2 => {
            app(full).map(|app| QueryTarget::Replica(replica.clone(), app, kind))
        }
        name => app(name).map(|app| QueryTarget::App(app, kind)),
    };
    target.unwrap_or(QueryTarget::Nothing)
}

/// Returns the client's network from the option Client Subnet (RFC 7871). A prefix of length 0
/// means that the client withholds it.
pub(super) fn client_of(request: &Message) -> Option<IpAddr> {
    let subnet = subnet_of(request).filter(|it| it.source_prefix() > 0);
    subnet.map(ClientSubnet::addr)
}

fn subnet_of(request: &Message) -> Option<&ClientSubnet> {
    let option = request.edns.as_ref()?.option(EdnsCode::Subnet);
    let Some(EdnsOption::Subnet(subnet)) = option else {
        return None;
    };
    Some(subnet)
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
    if let Some(requested) = &request.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD_MAX);
        // RFC 3225, section 3.
        edns.set_dnssec_ok(requested.flags().dnssec_ok);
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

/// Answers for a name that exists, with records and the additional ones for their targets.
pub(super) fn with_records(
    request: &Message,
    zone: &Name,
    (answers, additionals): (Vec<Record>, Vec<Record>),
) -> Message {
    if answers.is_empty() {
        return nothing(request, zone, true);
    }
    let mut answer = blank(request, ResponseCode::NoError);
    answer.metadata.authoritative = true;
    (answer.answers, answer.additionals) = (answers, additionals);
    // The scope lets a resolver cache the answer for this network only.
    if let Some((edns, subnet)) = answer.edns.as_mut().zip(subnet_of(request)) {
        let bits = subnet.source_prefix();
        let scoped = ClientSubnet::new(subnet.addr(), bits, bits);
        edns.options_mut().insert(EdnsOption::Subnet(scoped));
    }
    answer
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
    let fitting = |it: &Message| it.to_vec().ok().filter(|it| it.len() <= limit.into());
    let without_additionals = || {
        let mut answer = answer.clone();
        answer.additionals.clear();
        fitting(&answer)
    };
    let whole = fitting(answer).or_else(without_additionals);
    whole.or_else(|| truncated(request))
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

    use hickory_proto::rr::rdata::A;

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
        assert_eq!(
            asked(&format!("{owner}.opus."), RecordType::A),
            QueryTarget::Owner
        );
        assert_eq!(
            asked(&format!("r1.{whole}.opus."), RecordType::A),
            QueryTarget::Replica("r1".to_owned(), whole.parse().unwrap(), RecordType::A)
        );
        for nothing in ["*.opus.", "a.b.c.opus.", "kv.short.opus.", "_x.opus."] {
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
    fn rejects_unknown_edns_version_and_second_opt_record() {
        for (version, records, code) in [(1, 1, 16), (0, 2, 1)] {
            let mut bytes = request("opus.", RecordType::SOA).to_vec().unwrap();
            bytes[11] = records;
            bytes.extend([0, 0, 41, 16, 0, 0, version, 0, 0, 0, 0].repeat(records.into()));
            let query = decode(&bytes).unwrap();
            let QueryTarget::Refused(refusal) = read(&query, &zone()) else {
                panic!("accepted");
            };
            let sent = decode(&datagram(&query, &refuse(&query, refusal)).unwrap()).unwrap();
            assert_eq!(u16::from(sent.metadata.response_code), code);
            assert_eq!(sent.queries.len(), 1);
            assert_eq!(sent.edns.unwrap().version(), 0);
        }
    }

    #[test]
    fn copies_the_dnssec_flag() {
        for is_set in [false, true] {
            let mut query = request("opus.", RecordType::SOA);
            query.edns.insert(Edns::new()).set_dnssec_ok(is_set);
            let answer = of_zone(&query, &zone(), RecordType::SOA);
            assert_eq!(answer.edns.unwrap().flags().dnssec_ok, is_set);
        }
    }

    #[test]
    fn answer_is_scoped_to_the_clients_subnet() {
        for (subnet, client) in [("198.51.100.0/24", "198.51.100.0"), ("0.0.0.0/0", "none")] {
            let (mut asks, mut edns) = (request("kv.opus.", RecordType::A), Edns::new());
            let subnet: ClientSubnet = subnet.parse().unwrap();
            let bits = subnet.source_prefix();
            edns.options_mut().insert(EdnsOption::Subnet(subnet));
            asks.set_edns(edns);
            assert_eq!(client_of(&asks), client.parse().ok());
            let record = Record::from_rdata(zone(), 3, RData::A(A::new(192, 0, 2, 1)));
            let answer = with_records(&asks, &zone(), (vec![record], Vec::new()));
            let sent = Message::from_vec(&datagram(&asks, &answer).unwrap()).unwrap();
            assert_eq!(subnet_of(&sent).unwrap().scope_prefix(), bits);
        }
    }

    #[test]
    fn drops_additional_records_before_truncating() {
        let record = |host| Record::from_rdata(zone(), 3, RData::A(A::new(192, 0, 2, host)));
        let sent = |request: &Message, answers: u8, additionals: u8| {
            let [answers, more] = [answers, additionals].map(|n| (0..n).map(record).collect());
            let answer = with_records(request, &zone(), (answers, more));
            let sent = Message::from_vec(&datagram(request, &answer).unwrap()).unwrap();
            (
                sent.metadata.truncation,
                sent.answers.len(),
                sent.additionals.len(),
            )
        };
        let mut asks = request("kv.opus.", RecordType::A);
        assert_eq!(sent(&asks, 40, 0), (true, 0, 0));
        assert_eq!(sent(&asks, 3, 40), (false, 3, 0));
        let mut edns = Edns::new();
        edns.set_max_payload(4_096);
        asks.set_edns(edns);
        assert_eq!(sent(&asks, 40, 3), (false, 40, 3));
    }
}
