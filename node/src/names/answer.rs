//! An answer from a question: which application a name means, and its records.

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

/// Seconds that a client may go on with an answer: for so long it may ask a replica that is dead.
const TTL_S: u32 = 3;
/// Seconds that it may believe there is none.
const NEGATIVE_S: u32 = 5;
/// The most that crosses any network whole.
const PAYLOAD_MAX: u16 = 1_232;
/// What a client without EDNS takes.
const PLAIN_MAX: u16 = 512;

/// What a question is about.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Asked {
    /// Where this application is.
    App(AppRef, RecordType),
    /// The zone itself.
    Zone(RecordType),
    /// A name that nothing can have.
    Nothing,
    /// It is refused with this.
    Refused(ResponseCode),
}

/// Reads what is asked of the authority over `zone`.
pub(super) fn read(question: &Message, zone: &Name) -> Asked {
    let [query] = &question.queries[..] else {
        return Asked::Refused(ResponseCode::FormErr);
    };
    if question.metadata.op_code != OpCode::Query {
        return Asked::Refused(ResponseCode::NotImp);
    }
    if !zone.zone_of(query.name()) || query.query_class() != DNSClass::IN {
        return Asked::Refused(ResponseCode::Refused);
    }
    let kind = query.query_type();
    if matches!(kind, RecordType::ANY | RecordType::AXFR | RecordType::IXFR) {
        return Asked::Refused(ResponseCode::NotImp);
    }
    let depth = usize::from(query.name().num_labels() - zone.num_labels());
    let labels: Option<Vec<String>> = query
        .name()
        .iter()
        .take(depth)
        .map(|label| String::from_utf8(label.to_ascii_lowercase()).ok())
        .collect();
    if depth == 0 {
        return Asked::Zone(kind);
    }
    let app = labels.filter(|labels| labels.len() <= 2);
    let app = app.and_then(|labels| labels.join(".").parse().ok());
    app.map_or(Asked::Nothing, |app| Asked::App(app, kind))
}

/// An answer without records yet.
fn blank(question: &Message, code: ResponseCode) -> Message {
    let mut answer = Message::new(
        question.metadata.id,
        MessageType::Response,
        question.metadata.op_code,
    );
    answer.metadata.recursion_desired = question.metadata.recursion_desired;
    answer.metadata.response_code = code;
    answer.queries.clone_from(&question.queries);
    if question.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(PAYLOAD_MAX);
        answer.set_edns(edns);
    }
    answer
}

/// The question is refused.
pub(super) fn refuse(question: &Message, code: ResponseCode) -> Message {
    blank(question, code)
}

/// The name means nothing, or has nothing of this kind: whoever asks may remember that for a while.
pub(super) fn nothing(question: &Message, zone: &Name, exists: bool) -> Message {
    let code = if exists {
        ResponseCode::NoError
    } else {
        ResponseCode::NXDomain
    };
    let mut answer = blank(question, code);
    answer.metadata.authoritative = true;
    answer.add_authority(soa(zone));
    answer
}

/// What is asked of the zone itself.
pub(super) fn of_zone(question: &Message, zone: &Name, kind: RecordType) -> Message {
    if kind != RecordType::SOA {
        return nothing(question, zone, true);
    }
    let mut answer = blank(question, ResponseCode::NoError);
    answer.metadata.authoritative = true;
    answer.add_answer(soa(zone));
    answer
}

/// Where replicas are, in the order in which a client should try them.
pub(super) fn places(
    question: &Message,
    zone: &Name,
    kind: RecordType,
    places: &[SocketAddr],
) -> Message {
    let mut answer = blank(question, ResponseCode::NoError);
    answer.metadata.authoritative = true;
    let name = question.queries.first().map(Query::name);
    let name = name.cloned().unwrap_or_default();
    let mut told: Vec<RData> = Vec::new();
    for (rank, &place) in (1..).zip(places) {
        if let Some(data) = record(kind, rank, place).filter(|data| !told.contains(data)) {
            told.push(data);
        }
    }
    if told.is_empty() {
        return nothing(question, zone, true);
    }
    let records = told.into_iter();
    answer.add_answers(records.map(|data| Record::from_rdata(name.clone(), TTL_S, data)));
    answer
}

fn record(kind: RecordType, rank: u16, place: SocketAddr) -> Option<RData> {
    match (kind, place.ip()) {
        (RecordType::A, IpAddr::V4(ip)) => Some(RData::A(A(ip))),
        (RecordType::AAAA, IpAddr::V6(ip)) => Some(RData::AAAA(AAAA(ip))),
        (RecordType::SVCB, ip) => {
            let port = (SvcParamKey::Port, SvcParamValue::Port(place.port()));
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
    let minimum = NEGATIVE_S;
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
    Record::from_rdata(zone.clone(), NEGATIVE_S, RData::SOA(data))
}

/// The bytes of an answer over UDP, cut short if they are more than the client takes.
pub(super) fn datagram(question: &Message, answer: &Message) -> Option<Vec<u8>> {
    let most = question.edns.as_ref().map_or(PLAIN_MAX, Edns::max_payload);
    let most = most.clamp(PLAIN_MAX, PAYLOAD_MAX);
    let bytes = answer.to_vec().ok()?;
    if bytes.len() <= usize::from(most) {
        return Some(bytes);
    }
    cut_short(question)
}

/// An answer that says: ask over TCP.
pub(super) fn cut_short(question: &Message) -> Option<Vec<u8>> {
    let mut answer = blank(question, ResponseCode::NoError);
    answer.metadata.truncation = true;
    answer.to_vec().ok()
}

#[cfg(test)]
mod tests {
    use std::str::FromStr;

    use super::*;

    fn question(name: &str, kind: RecordType) -> Message {
        let mut question = Message::query();
        question.add_query(Query::query(Name::from_str(name).unwrap(), kind));
        question
    }

    fn zone() -> Name {
        Name::from_str("opus.").unwrap()
    }

    #[test]
    fn a_name_means_an_application_whatever_its_case_and_others_nothing() {
        let owner = "a".repeat(52);
        let asked = |name: &str, kind| read(&question(name, kind), &zone());
        let whole = format!("kv.{owner}");
        assert_eq!(
            asked(&format!("Kv.{}.OPUS.", owner.to_uppercase()), RecordType::A),
            Asked::App(whole.parse().unwrap(), RecordType::A)
        );
        assert_eq!(
            asked("kv.opus.", RecordType::AAAA),
            Asked::App("kv".parse().unwrap(), RecordType::AAAA)
        );
        for nothing in ["a.b.c.opus.", "kv.short.opus.", "_x.opus."] {
            assert_eq!(asked(nothing, RecordType::A), Asked::Nothing, "{nothing}");
        }
        assert_eq!(
            asked("opus.", RecordType::SOA),
            Asked::Zone(RecordType::SOA)
        );
        let refused = [
            ("kv.example.", RecordType::A, ResponseCode::Refused),
            ("kv.opus.", RecordType::ANY, ResponseCode::NotImp),
            ("kv.opus.", RecordType::AXFR, ResponseCode::NotImp),
        ];
        for (name, kind, code) in refused {
            assert_eq!(asked(name, kind), Asked::Refused(code));
        }
    }

    #[test]
    fn each_kind_of_record_says_what_it_can_of_a_place() {
        let at: Vec<SocketAddr> = ["192.0.2.1:80", "192.0.2.1:81", "[2001:db8::1]:80"]
            .map(|place| place.parse().unwrap())
            .into();
        let told = |kind| {
            let answer = places(&question("kv.opus.", kind), &zone(), kind, &at);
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
            assert_eq!(told(kind), count, "{kind}");
        }
    }

    #[test]
    fn who_takes_little_gets_a_short_answer_and_comes_again_over_tcp() {
        let place = |port| SocketAddr::from(([192, 0, 2, 1], port));
        let many: Vec<SocketAddr> = (1..40).map(place).collect();
        let mut asks = question("kv.opus.", RecordType::SVCB);
        let answer = places(&asks, &zone(), RecordType::SVCB, &many);
        let short = Message::from_vec(&datagram(&asks, &answer).unwrap()).unwrap();
        assert!(short.metadata.truncation && short.answers.is_empty());
        let mut edns = Edns::new();
        edns.set_max_payload(4_096);
        asks.set_edns(edns);
        let few = places(&asks, &zone(), RecordType::SVCB, &many[..9]);
        let whole = Message::from_vec(&datagram(&asks, &few).unwrap()).unwrap();
        assert_eq!(whole.answers.len(), 9);
    }
}
