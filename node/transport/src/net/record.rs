//! Kademlia records of dicast's directory, which map a name to contacts.
//!
//! The key is a hash of network and name. The value repeats the name, so that a storing node can
//! check the key, and lists contacts. Records are unauthenticated hints, trusted only once a
//! contact replies.

use opus_core::{Contact, Hint, Limits, NodeId, codec};
use opus_dicast::{DirectoryName, label::Label};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Decoding limits of a value. The store accepts 1 KiB, and a contact takes up to 170 bytes.
const LIMITS: Limits = Limits {
    bytes: 1_000,
    depth: 4,
    items: 32,
    text_keys: false,
};

/// Maximum contacts per record: an agent and its three deputies.
const CONTACTS_MAX: usize = 4;

/// Domain separation for record keys.
const CONTEXT: &str = "opus dicast directory 1";

const ROOT: &[u8] = b"root";

/// Prefix of a label's 16 bytes.
const LABEL: &[u8] = b"label ";

/// Domain separation for the labels of sites and programs.
const SITE_CONTEXT: &str = "opus dicast site 1";
const ITEM_CONTEXT: &str = "opus fetch item 1";

#[derive(Serialize, Deserialize)]
struct Value(ByteBuf, Vec<(NodeId, Hint)>);

/// The label of a site: a truncated hash of network and site name.
pub fn label_of(network: &str, site: &str) -> Label {
    label(SITE_CONTEXT, network, site.as_bytes())
}

/// The label for the providers of the program with this digest.
pub fn label_of_item(network: &str, digest: &[u8; 32]) -> Label {
    label(ITEM_CONTEXT, network, digest)
}

fn label(context: &str, network: &str, of: &[u8]) -> Label {
    let mut label = [0; 16];
    label.copy_from_slice(&hash(context, network, of)[..16]);
    Label(label)
}

/// The record key of `name` in `network`.
pub fn key_of(network: &str, name: DirectoryName) -> [u8; 32] {
    hash(CONTEXT, network, &bytes_of(name))
}

pub(super) fn hash(context: &str, network: &str, name: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key(context);
    hasher.update(network.as_bytes());
    hasher.update(&[0]);
    hasher.update(name);
    *hasher.finalize().as_bytes()
}

/// Encodes a record's value with the first four contacts.
pub fn value_of(name: DirectoryName, contacts: &[Contact]) -> Vec<u8> {
    let contacts = contacts.iter().take(CONTACTS_MAX);
    let contacts = contacts.map(|it| (it.id, it.hint.clone())).collect();
    codec::encode(&Value(ByteBuf::from(bytes_of(name)), contacts))
}

/// Decodes a record that belongs to `network` and `key`. It has one to four contacts.
pub fn read(network: &str, key: &[u8], value: &[u8]) -> Option<(DirectoryName, Vec<Contact>)> {
    let Value(name, contacts) = codec::decode(value, LIMITS).ok()?;
    let belongs = key == hash(CONTEXT, network, &name);
    let name = name_of(&name).filter(|_| belongs)?;
    let fits = (1..=CONTACTS_MAX).contains(&contacts.len());
    let contacts = contacts.into_iter().map(|(id, hint)| Contact { id, hint });
    let contacts: Vec<Contact> = contacts.filter(|_| fits).collect();
    let is_valid = contacts.iter().all(|contact| contact.check().is_ok());
    (is_valid && fits).then_some((name, contacts))
}

fn bytes_of(name: DirectoryName) -> Vec<u8> {
    match name {
        DirectoryName::Root => ROOT.to_vec(),
        DirectoryName::Label(label) => [LABEL, &label.0].concat(),
    }
}

fn name_of(bytes: &[u8]) -> Option<DirectoryName> {
    if bytes == ROOT {
        return Some(DirectoryName::Root);
    }
    let label = bytes.strip_prefix(LABEL)?;
    Some(DirectoryName::Label(Label(label.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contacts(count: u32, hint: usize) -> Vec<Contact> {
        let contact = |index| Contact {
            id: NodeId([index; 32]),
            hint: Hint(vec![index; hint].into()),
        };
        let last = u8::try_from(count).unwrap();
        (1..=last).map(contact).collect()
    }

    #[test]
    fn record_round_trips_and_fits_the_store() {
        let key = key_of("main", DirectoryName::Root);
        let written = contacts(4, Hint::BYTES_MAX);
        let value = value_of(DirectoryName::Root, &written);
        assert!(value.len() <= LIMITS.bytes, "{}", value.len());
        assert_eq!(
            read("main", &key, &value),
            Some((DirectoryName::Root, written))
        );
    }

    #[test]
    fn site_labels_are_distinct_and_their_records_round_trip() {
        let label = label_of("main", "paris-1");
        assert_eq!(label, label_of("main", "paris-1"));
        assert_ne!(label, label_of("main", "paris-2"));
        assert_ne!(label, label_of("mainp", "aris-1"));
        let name = DirectoryName::Label(label);
        let written = contacts(4, Hint::BYTES_MAX);
        let value = value_of(name, &written);
        assert!(value.len() <= LIMITS.bytes, "{}", value.len());
        let key = key_of("main", name);
        assert_ne!(key, key_of("main", DirectoryName::Root));
        assert_eq!(read("main", &key, &value), Some((name, written)));
    }

    #[test]
    fn rejects_record_with_wrong_key_or_network() {
        let key = key_of("main", DirectoryName::Root);
        let value = value_of(DirectoryName::Root, &contacts(1, 0));
        assert!(read("main", &key, &value).is_some());
        assert_eq!(read("other", &key, &value), None);
        assert_eq!(read("main", &[0; 32], &value), None);
        let unknown_name = codec::encode(&Value(ByteBuf::from(*b"else"), Vec::new()));
        assert_eq!(
            read("main", &hash(CONTEXT, "main", b"else"), &unknown_name),
            None
        );
    }

    #[test]
    fn rejects_invalid_contact_counts_and_oversized_hints() {
        let key = key_of("main", DirectoryName::Root);
        let value = |contacts: Vec<Contact>| {
            let contacts = contacts.into_iter().map(|it| (it.id, it.hint));
            codec::encode(&Value(ByteBuf::from(ROOT), contacts.collect()))
        };
        assert_eq!(read("main", &key, &value(contacts(0, 0))), None);
        assert_eq!(read("main", &key, &value(contacts(5, 0))), None);
        assert_eq!(read("main", &key, &value(contacts(1, 129))), None);
        assert_eq!(read("main", &key, &value(contacts(200, 100))), None);
        let good = value(contacts(2, 8));
        for cut in 0..good.len() {
            assert_eq!(read("main", &key, &good[..cut]), None);
        }
    }
}
