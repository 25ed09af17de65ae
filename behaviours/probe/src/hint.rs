//! Topology hints: a node's location in the network, as evidence of shared risk before any failure.
//!
//! Rare outages leave no trace for hours (see [`crate::correlate`]). Nodes that share a router,
//! subnet or autonomous system may still fail together. Each node reports its own hints. Private
//! addresses are useless as hints, because unrelated homes use the same ones.
//!
//! Hints are not verified. A node that reports another node's hints is grouped with it.
//!
//! Source: Opus 3.4 ("topology hints"); address ranges from RFC 1918, 3927, 4291 and 6598.

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

/// Maximum hints per node. Overflow: the last ones are omitted.
pub const HINTS_MAX: usize = 8;

/// A node's location in the network. Addresses are IPv6, or IPv4 as `::ffff:a.b.c.d`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hint {
    /// The first router with a public address on its outbound path.
    FirstHop([u8; 16]),
    /// Its subnet: a /24 for IPv4 or a /48 for IPv6. See [`Hint::subnet`].
    Subnet([u8; 16]),
    /// Its autonomous system, from a table that the operator configured.
    System(u32),
}

/// Prefix of an IPv4-mapped address.
const MAPPED: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];

impl Hint {
    /// The subnet of an address.
    pub fn subnet(address: [u8; 16]) -> Self {
        let kept = if address.starts_with(&MAPPED) { 15 } else { 6 };
        let mut subnet = address;
        subnet[kept..].fill(0);
        Self::Subnet(subnet)
    }

    /// Whether the hint is usable: a public address or a nonzero system number.
    pub fn is_public(self) -> bool {
        match self {
            Self::FirstHop(address) => is_public(address),
            Self::Subnet(address) => is_public(address) && Self::subnet(address) == self,
            Self::System(number) => number != 0,
        }
    }
}

fn is_public(address: [u8; 16]) -> bool {
    let Some(four) = address.strip_prefix(&MAPPED) else {
        // Global unicast: 2000::/3.
        return address[0] >> 5 == 1;
    };
    !matches!(
        (four[0], four[1]),
        (0 | 10 | 127 | 224.., _) | (100, 64..128) | (169, 254) | (172, 16..32) | (192, 168)
    )
}

impl Pack for Hint {
    fn pack(&self, to: &mut Writer) {
        match self {
            Self::FirstHop(address) => {
                0_u8.pack(to);
                address.pack(to);
            }
            Self::Subnet(address) => {
                1_u8.pack(to);
                address.pack(to);
            }
            Self::System(number) => {
                2_u8.pack(to);
                number.pack(to);
            }
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let hint = match u8::unpack(from)? {
            0 => Self::FirstHop(Pack::unpack(from)?),
            1 => Self::Subnet(Pack::unpack(from)?),
            2 => Self::System(Pack::unpack(from)?),
            _ => return Err(Malformed::Invalid("no such topology hint")),
        };
        if hint.is_public() {
            Ok(hint)
        } else {
            Err(Malformed::Invalid("topology hint is not public"))
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack::{from_bytes, to_bytes};

    use super::*;

    fn four(last: [u8; 4]) -> [u8; 16] {
        let mut address = [0; 16];
        address[..12].copy_from_slice(&MAPPED);
        address[12..].copy_from_slice(&last);
        address
    }

    fn six(at: usize) -> [u8; 16] {
        let mut address = [0x20; 16];
        address[at] = 1;
        address
    }

    #[test]
    fn addresses_of_a_subnet_share_a_hint() {
        let subnet = |last| Hint::subnet(four(last));
        assert_eq!(subnet([192, 0, 2, 1]), subnet([192, 0, 2, 200]));
        assert_ne!(subnet([192, 0, 2, 1]), subnet([192, 0, 3, 1]));
        assert_eq!(Hint::subnet(six(6)), Hint::subnet(six(15)));
        assert_ne!(Hint::subnet(six(5)), Hint::subnet(six(6)));
    }

    #[test]
    fn rejects_hints_with_private_addresses() {
        for (address, public) in [
            (four([8, 8, 8, 8]), true),
            (four([100, 63, 0, 1]), true),
            (four([100, 64, 0, 1]), false),
            (four([172, 15, 0, 1]), true),
            (four([172, 31, 0, 1]), false),
            (four([192, 168, 1, 1]), false),
            (four([10, 0, 0, 1]), false),
            (four([239, 1, 1, 1]), false),
            (six(3), true),
            ([0xfe; 16], false),
            ([0; 16], false),
        ] {
            for hint in [Hint::FirstHop(address), Hint::subnet(address)] {
                assert_eq!(hint.is_public(), public, "{hint:?}");
                let decoded = from_bytes::<Hint>(&to_bytes(&hint));
                assert_eq!(decoded.ok(), public.then_some(hint));
            }
        }
        assert!(!Hint::System(0).is_public());
        assert_eq!(
            from_bytes(&to_bytes(&Hint::System(64_496))),
            Ok(Hint::System(64_496))
        );
        let uncut = Hint::Subnet(four([8, 8, 8, 8]));
        assert!(from_bytes::<Hint>(&to_bytes(&uncut)).is_err());
    }
}
