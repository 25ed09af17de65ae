//! Kademlia records that list the replicas of a service, as a fallback for discovery.
//!
//! A record holds a few *endpoints*, each signed by its own node, so an attacker cannot direct
//! clients to a third party. The key is a hash of network and service. Each replica publishes its
//! own endpoint, and storing nodes merge them ([`joined`]). A record does not prove that a program
//! is running.
//!
//! Weakness: an attacker with many identities can fill a record, and clients dial the addresses in
//! it.

use std::cmp::Reverse;

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use opus_core::{Contact, Hint, Limits, NodeId, OverlayId, codec};
use opus_site::routes::Port;
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteArray, ByteBuf};

/// Decoding limits of a value. The store accepts 1 KiB, and an endpoint takes up to 270 bytes.
const LIMITS: Limits = Limits {
    bytes: 1_000,
    depth: 4,
    items: 64,
    text_keys: false,
};

/// Maximum endpoints per record. Overflow: drops the earliest to expire.
pub const ENDPOINTS_MAX: usize = 4;
/// Maximum ports per endpoint. Further ports are dropped.
const PORTS_MAX: usize = 4;
/// Maximum lifetime of an endpoint, seconds.
pub const LIFE_S: u64 = 900;
/// Tolerated clock skew, seconds.
const SKEW_S: u64 = 60;

/// Domain separation for record keys.
const CONTEXT: &str = "opus endpoints 1";
/// Prefix of the service's 8 bytes, which distinguishes these records from dicast's.
const SERVICE: &[u8] = b"service ";
/// Domain separation for endpoint signatures.
const DOMAIN: &[u8] = b"opus/endpoint/1";

/// A replica's announcement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Its node.
    pub contact: Contact,
    /// Its listening ports.
    pub ports: Vec<Port>,
    /// Expiry, seconds of Unix time.
    pub until_s: u64,
}

/// An endpoint with the signature of its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed(NodeId, Hint, Vec<Port>, u64, ByteArray<64>);

#[derive(Serialize, Deserialize)]
struct Value(ByteBuf, Vec<Signed>);

impl Signed {
    /// Signs an endpoint for a service of `network`. `key` must belong to the endpoint's node.
    pub fn new(network: &str, service: OverlayId, endpoint: Endpoint, key: &SigningKey) -> Self {
        let Contact { id, hint } = endpoint.contact;
        let mut ports = endpoint.ports;
        ports.truncate(PORTS_MAX);
        let signed = message(network, service, (&id, &hint, &ports, endpoint.until_s));
        let signature = key.sign(&signed).to_bytes().into();
        Self(id, hint, ports, endpoint.until_s, signature)
    }

    /// The claimed node, before verification.
    pub const fn node(&self) -> NodeId {
        self.0
    }

    /// Returns the endpoint if its node signed it for this service and it is currently valid.
    pub fn verify(&self, network: &str, service: OverlayId, now_s: u64) -> Option<Endpoint> {
        let Self(id, hint, ports, until_s, signature) = self;
        let holds = now_s < *until_s && *until_s <= now_s + LIFE_S + SKEW_S;
        let has_valid_ports = ports.len() <= PORTS_MAX && ports.iter().all(|port| port.port != 0);
        let contact = Contact {
            id: *id,
            hint: hint.clone(),
        };
        if !holds || !has_valid_ports || contact.check().is_err() {
            return None;
        }
        let key = VerifyingKey::from_bytes(&id.0).ok()?;
        let signed = message(network, service, (id, hint, ports, *until_s));
        let signature = Signature::from_bytes(signature);
        key.verify_strict(&signed, &signature).ok()?;
        Some(Endpoint {
            contact,
            ports: ports.clone(),
            until_s: *until_s,
        })
    }
}

fn message(
    network: &str,
    service: OverlayId,
    endpoint: (&NodeId, &Hint, &Vec<Port>, u64),
) -> Vec<u8> {
    let endpoint = codec::encode(&endpoint);
    let service = service.0.to_be_bytes();
    [DOMAIN, &[0], network.as_bytes(), &[0], &service, &endpoint].concat()
}

/// The record key of a service in `network`.
pub fn key_of(network: &str, service: OverlayId) -> [u8; 32] {
    super::record::hash(CONTEXT, network, &service.0.to_be_bytes())
}

/// Encodes a record's value with as many endpoints as fit.
pub fn value_of(service: OverlayId, mut endpoints: Vec<Signed>) -> Vec<u8> {
    let name = [SERVICE, &service.0.to_be_bytes()].concat();
    endpoints.truncate(ENDPOINTS_MAX);
    loop {
        let value = codec::encode(&Value(ByteBuf::from(name.clone()), endpoints.clone()));
        if value.len() <= LIMITS.bytes || endpoints.pop().is_none() {
            return value;
        }
    }
}

/// Decodes a record that belongs to `network` and `key`. The endpoints are not yet verified.
pub fn read(network: &str, key: &[u8], value: &[u8]) -> Option<(OverlayId, Vec<Signed>)> {
    let Value(name, endpoints) = codec::decode(value, LIMITS).ok()?;
    let service = name.strip_prefix(SERVICE)?.try_into().ok()?;
    let service = OverlayId(u64::from_be_bytes(service));
    let is_valid = key == key_of(network, service) && endpoints.len() <= ENDPOINTS_MAX;
    is_valid.then_some((service, endpoints))
}

/// Merges `new` with the unexpired endpoints of other nodes. The new one comes first, then the
/// longest-lived.
pub fn joined(new: Signed, mut known: Vec<Signed>, now_s: u64) -> Vec<Signed> {
    known.retain(|signed| signed.0 != new.0 && now_s < signed.3);
    known.sort_by_key(|signed| Reverse(signed.3));
    known.insert(0, new);
    known.truncate(ENDPOINTS_MAX);
    known
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000;
    const KV: OverlayId = OverlayId(7);

    fn signed(index: u8, until_s: u64) -> Signed {
        let key = SigningKey::from_bytes(&[index; 32]);
        let port = Port {
            udp: index.is_multiple_of(2),
            port: 8_080,
        };
        let endpoint = Endpoint {
            contact: Contact {
                id: NodeId(key.verifying_key().to_bytes()),
                hint: Hint(vec![index; Hint::BYTES_MAX].into()),
            },
            ports: vec![port; 9],
            until_s,
        };
        Signed::new("main", KV, endpoint, &key)
    }

    #[test]
    fn record_round_trips_and_fits_the_store() {
        let key = key_of("main", KV);
        let written: Vec<Signed> = (1..=9).map(|index| signed(index, NOW + LIFE_S)).collect();
        let value = value_of(KV, written.clone());
        assert!(value.len() <= LIMITS.bytes, "{}", value.len());
        let (service, held) = read("main", &key, &value).unwrap();
        assert_eq!(service, KV);
        assert!(held.len() >= 3, "{}", held.len());
        assert_eq!(held[..], written[..held.len()]);
        for signed in held {
            let endpoint = signed.verify("main", KV, NOW).unwrap();
            assert_eq!(endpoint.contact.id, signed.node());
            assert_eq!(endpoint.ports.len(), PORTS_MAX);
        }
    }

    #[test]
    fn rejects_expired_forged_or_foreign_endpoints() {
        let holds = |signed: &Signed, now_s| signed.verify("main", KV, now_s).is_some();
        let good = signed(1, NOW + LIFE_S);
        assert!(holds(&good, NOW) && holds(&good, NOW - SKEW_S));
        assert!(!holds(&good, NOW + LIFE_S), "over");
        assert!(!holds(&good, NOW - 2 * SKEW_S), "too long");
        let mut stolen = good.clone();
        stolen.0 = signed(2, NOW).0;
        assert!(!holds(&stolen, NOW), "signed by another node");
        let mut moved = good.clone();
        moved.1 = Hint::default();
        assert!(!holds(&moved, NOW), "another address");
        assert!(good.verify("other", KV, NOW).is_none());
        assert!(good.verify("main", OverlayId(8), NOW).is_none());
    }

    #[test]
    fn rejects_record_with_wrong_key_or_network() {
        let key = key_of("main", KV);
        let value = value_of(KV, vec![signed(1, NOW)]);
        assert!(read("main", &key, &value).is_some());
        assert!(read("other", &key, &value).is_none());
        assert!(read("main", &key_of("main", OverlayId(8)), &value).is_none());
        for cut in 0..value.len() {
            assert!(read("main", &key, &value[..cut]).is_none());
        }
    }

    #[test]
    fn replicas_do_not_overwrite_each_other() {
        let (one, two) = (signed(1, NOW + 100), signed(2, NOW + 200));
        let both = joined(two.clone(), vec![one.clone()], NOW);
        assert_eq!(both, [two.clone(), one.clone()]);
        let again = signed(1, NOW + 50);
        assert_eq!(
            joined(again.clone(), both, NOW),
            [again.clone(), two.clone()]
        );
        let many: Vec<Signed> = (3..9).map(|index| signed(index, NOW + 900)).collect();
        let kept = joined(again.clone(), many, NOW);
        assert_eq!(kept.len(), ENDPOINTS_MAX);
        assert_eq!(kept[0], again, "the new endpoint is always kept");
        assert_eq!(joined(two.clone(), vec![one], NOW + 150), [two]);
    }
}
