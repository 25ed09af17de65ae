//! *Offers*: the capacity and the URL that each replica at one node states.
//!
//! On the wire they are one byte string, because lists of replicas are at the limit of nesting.
//! Each offer is the replica's number, its capacity (8 bytes, big endian, 0 for none), the length
//! of its URL (0 for none), and the URL.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Maximum size, bytes: four of the longest URLs. Overflow: further offers are left out.
const BYTES_MAX: usize = 1_024;
/// Size of an offer without its URL, bytes.
const HEAD_BYTES: usize = 10;

/// The properties that one replica states.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offer {
    /// Its capacity, in a unit that the replicas of the service share.
    pub capacity: Option<u64>,
    /// The URL at which clients reach it: at most 255 printable ASCII characters. Its syntax is
    /// unchecked here.
    pub url: Option<String>,
}

/// The offers of the replicas at one node, each with the replica's number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ByteBuf", into = "ByteBuf")]
pub struct Offers(Vec<(u8, Offer)>);

impl Offers {
    /// Keeps as many of the non-empty offers as fit, earlier ones first.
    pub fn new(offers: impl IntoIterator<Item = (u8, Offer)>) -> Self {
        let mut left = BYTES_MAX;
        let fits = |(_, offer): &(u8, Offer)| {
            let url = offer.url.as_deref().unwrap_or_default();
            let is_valid = *offer != Offer::default() && is_printable(url.as_bytes());
            let rest = left.checked_sub(HEAD_BYTES + url.len());
            rest.filter(|_| is_valid).map(|rest| left = rest).is_some()
        };
        Self(offers.into_iter().filter(fits).collect())
    }

    /// Returns whether no replica states anything.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each offer with the number of its replica.
    pub fn iter(&self) -> impl Iterator<Item = (u8, &Offer)> {
        self.0.iter().map(|(replica, offer)| (*replica, offer))
    }

    /// Returns the offer of the replica with this number.
    pub fn get(&self, replica: u8) -> Option<&Offer> {
        let found = self.iter().find(|(number, _)| *number == replica);
        found.map(|(_, offer)| offer)
    }

    /// Returns the sum of the stated capacities, or `None` if there is none.
    pub(super) fn capacity(&self) -> Option<u64> {
        let stated = self.iter().filter_map(|(_, offer)| offer.capacity);
        stated.reduce(u64::saturating_add)
    }
}

impl From<Offers> for ByteBuf {
    fn from(offers: Offers) -> Self {
        let mut bytes = Vec::new();
        for (replica, offer) in offers.0 {
            let url = offer.url.unwrap_or_default();
            bytes.push(replica);
            bytes.extend(offer.capacity.unwrap_or(0).to_be_bytes());
            bytes.push(u8::try_from(url.len()).expect("longer URLs are left out"));
            bytes.extend(url.bytes());
        }
        bytes.into()
    }
}

impl TryFrom<ByteBuf> for Offers {
    type Error = Malformed;

    fn try_from(bytes: ByteBuf) -> Result<Self, Malformed> {
        let offers = (bytes.len() <= BYTES_MAX).then(|| decode(&bytes)).flatten();
        offers.ok_or(Malformed::Invalid("invalid capacities or URLs"))
    }
}

fn decode(mut bytes: &[u8]) -> Option<Offers> {
    let mut offers = Vec::new();
    while !bytes.is_empty() {
        let (&[replica, capacity @ .., length], rest) = bytes.split_first_chunk::<HEAD_BYTES>()?;
        let (url, rest) = rest.split_at_checked(length.into())?;
        let url = str::from_utf8(url).ok().filter(|_| is_printable(url))?;
        let offer = Offer {
            capacity: Some(u64::from_be_bytes(capacity)).filter(|&it| it > 0),
            url: (!url.is_empty()).then(|| url.to_owned()),
        };
        offers.push((replica, offer));
        bytes = rest;
    }
    Some(Offers(offers))
}

fn is_printable(url: &[u8]) -> bool {
    u8::try_from(url.len()).is_ok() && url.iter().all(u8::is_ascii_graphic)
}

/// Returns the fraction of their node's clients for each of its replicas, given their capacities.
/// One that states none counts as the mean of the others.
pub fn split(capacities: &[Option<u64>]) -> Vec<f32> {
    let stated = || capacities.iter().flatten().map(|&it| it.max(1) as f32);
    let mean = stated().sum::<f32>().max(1.0) / stated().count().max(1) as f32;
    let all = mean * capacities.len() as f32;
    let share = |capacity: &Option<u64>| capacity.map_or(mean, |it| it.max(1) as f32) / all;
    capacities.iter().map(share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(capacity: Option<u64>, url: Option<&str>) -> Offer {
        let url = url.map(str::to_owned);
        Offer { capacity, url }
    }

    #[test]
    fn decodes_only_whole_and_printable_offers() {
        let offers = Offers::new([
            (0, offer(Some(u64::MAX), None)),
            (1, offer(None, None)),
            (2, offer(None, Some("a b"))),
            (7, offer(None, Some("http://a"))),
        ]);
        assert_eq!(offers.iter().map(|it| it.0).collect::<Vec<_>>(), [0, 7]);
        let mut bytes: ByteBuf = offers.clone().into();
        assert_eq!(decode(&bytes), Some(offers));
        let whole = (0..bytes.len()).filter(|&cut| decode(&bytes[..cut]).is_some());
        assert_eq!(whole.collect::<Vec<_>>(), [0, HEAD_BYTES]);
        *bytes.last_mut().unwrap() = 0x1b;
        assert_eq!(decode(&bytes), None);
    }

    #[test]
    fn leaves_out_offers_beyond_the_size_limit() {
        let long = offer(None, Some(&"a".repeat(200)));
        let offers = Offers::new((0..9).map(|replica| (replica, long.clone())));
        assert_eq!(offers.iter().count(), 4);
        let bytes: ByteBuf = offers.into();
        assert!(Offers::try_from(ByteBuf::from(bytes.repeat(2))).is_err());
    }

    #[test]
    fn sibling_without_capacity_counts_as_the_mean() {
        assert_eq!(split(&[None, None]), [0.5, 0.5]);
        assert_eq!(
            split(&[Some(2), None, Some(6), None]),
            [0.125, 0.25, 0.375, 0.25]
        );
    }
}
