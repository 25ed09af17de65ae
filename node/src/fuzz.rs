//! Fuzz targets for the daemon's listeners and for invitation codes. `testnet/fuzz` runs them.

/// A target's name, and its function, which returns whether the input was valid.
type Target = (&'static str, fn(&[u8]) -> bool);

/// The targets of this crate.
pub const TARGETS: &[Target] = &[
    ("dns_query", crate::names::fuzz::query),
    ("invite_code", crate::invite::fuzz::code),
    ("page_request", crate::daemon::fuzz_request),
];

#[cfg(test)]
mod tests {
    #[test]
    fn all_targets_pass_on_corpus_and_mutations() {
        for &target in super::TARGETS {
            opus_fuzz_targets::corpus::replay(target);
        }
    }
}
