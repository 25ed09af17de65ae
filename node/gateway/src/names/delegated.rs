//! Answers for the names that are delegated to a group of gateways. Each name is a zone.

use std::time::Duration;

use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::NS},
};
use opus_core::NodeId;

use super::answer::{self, QueryTarget};
use crate::GatewayZone;

pub(super) const PORT: u16 = 53;
/// Queries per second from one address block.
pub(super) const RATE: u32 = 200;
const TTL_S: u32 = 20;
/// Time for which resolvers keep an answer.
pub const TTL: Duration = Duration::from_secs(TTL_S as u64);

/// The name of a gateway as a name server of `host`.
pub fn server_name(node: NodeId, host: &str) -> String {
    format!(
        "ns-{}.{host}.",
        data_encoding::HEXLOWER.encode(&node.0[..4])
    )
}

/// `zone_of` looks up a host in lower case.
pub(super) fn respond(zone_of: impl Fn(&str) -> Option<GatewayZone>, request: &Message) -> Message {
    let found = request.queries.first().and_then(|query| {
        let mut above = (1..=query.name().iter().count())
            .rev()
            .map(|labels| query.name().trim_to(labels));
        above.find_map(|apex| {
            let host = apex
                .to_lowercase()
                .to_ascii()
                .trim_end_matches('.')
                .to_owned();
            Some((query, apex, zone_of(&host)?, host))
        })
    });
    let Some((query, apex, zone, host)) = found else {
        return answer::refuse(request, ResponseCode::Refused);
    };

    let mut servers = zone
        .servers
        .into_iter()
        .filter_map(|(node, ips)| Some((Name::from_ascii(server_name(node, &host)).ok()?, ips)));
    let mut glue = Vec::new();
    let data: Vec<_> = match answer::read(request, &apex) {
        QueryTarget::Refused(code) => return answer::refuse(request, code),
        QueryTarget::Zone(kind @ RecordType::SOA) => return answer::of_zone(request, &apex, kind),
        QueryTarget::Zone(RecordType::NS) => {
            for (name, ips) in servers.clone() {
                glue.extend(
                    ips.into_iter()
                        .map(|ip| Record::from_rdata(name.clone(), TTL_S, ip.into())),
                );
            }
            servers.map(|(name, _)| RData::NS(NS(name))).collect()
        }
        QueryTarget::Zone(_) => zone.addresses.into_iter().map(RData::from).collect(),
        QueryTarget::App(..)
        | QueryTarget::Replica(..)
        | QueryTarget::Owner
        | QueryTarget::Nothing => match servers.find(|(name, _)| name == query.name()) {
            // That gateway has not reported yet. The resolver asks another one.
            Some((_, ips)) if ips.is_empty() => {
                return answer::refuse(request, ResponseCode::ServFail);
            }
            Some((_, ips)) => ips.into_iter().map(RData::from).collect(),
            None => return answer::nothing(request, &apex, false),
        },
    };

    let wanted = data
        .into_iter()
        .filter(|data| data.record_type() == query.query_type());
    let records = wanted.map(|data| Record::from_rdata(query.name().clone(), TTL_S, data));
    answer::with_records(request, &apex, (records.collect(), glue))
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;

    use super::*;

    #[test]
    fn answers_only_within_a_delegated_name() {
        use ResponseCode::{NXDomain, NoError, NotImp, Refused};
        let zone_of = |host: &str| {
            (host == "www.a.test").then(|| GatewayZone {
                addresses: vec![[192, 0, 2, 1].into()],
                servers: vec![(NodeId([1; 32]), vec![[192, 0, 2, 2].into()])],
            })
        };

        for (name, kind, code, expected) in [
            ("wWw.A.test.", RecordType::A, NoError, "192.0.2.1"),
            ("www.a.test.", RecordType::AAAA, NoError, ""),
            ("www.a.test.", RecordType::CAA, NoError, ""),
            (
                "www.a.test.",
                RecordType::NS,
                NoError,
                "ns-01010101.www.a.test.",
            ),
            (
                "ns-01010101.www.a.test.",
                RecordType::A,
                NoError,
                "192.0.2.2",
            ),
            ("x.www.a.test.", RecordType::A, NXDomain, ""),
            ("www.a.test.", RecordType::AXFR, NotImp, ""),
            ("a.test.", RecordType::A, Refused, ""),
            ("kv.opus.", RecordType::A, Refused, ""),
        ] {
            let mut request = Message::query();
            request.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));

            let response = respond(zone_of, &request);
            let data: String = response
                .answers
                .iter()
                .map(|record| record.data.to_string())
                .collect();
            assert_eq!(
                (response.metadata.response_code, &*data),
                (code, expected),
                "{name}"
            );
        }
    }
}
