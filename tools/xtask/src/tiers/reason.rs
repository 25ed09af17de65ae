//! Reads the reason of an `#[ignore]`, such as `needs namespaces, curl; only waits`.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    System,
    Long,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct IgnoreReason {
    /// `None` for a child process, which only another test may start.
    pub(super) tier: Option<Tier>,
    pub(super) needs: Vec<String>,
    pub(super) only_waits: bool,
    pub(super) measures_time: bool,
}

impl IgnoreReason {
    /// Any unknown text means the system tier, so that no test drops out of CI by accident.
    pub(super) fn parse(text: &str) -> Self {
        let (tier, text) = match text.split_once(": ") {
            Some(("child", rest)) => (None, rest),
            Some(("long", rest)) => (Some(Tier::Long), rest),
            _ => (Some(Tier::System), text),
        };

        let lists = text
            .split("; ")
            .filter_map(|clause| clause.strip_prefix("needs "));
        Self {
            tier,
            needs: lists
                .flat_map(|list| list.split(", "))
                .map(str::to_owned)
                .collect(),
            only_waits: text.split("; ").any(|clause| clause == "only waits"),
            measures_time: text.split("; ").any(|clause| clause == "measures time"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_reason_means_the_system_tier() {
        for text in ["", "slow: 100 nodes", "longer than most"] {
            assert_eq!(IgnoreReason::parse(text).tier, Some(Tier::System), "{text}");
        }
    }

    #[test]
    fn child_process_has_no_tier() {
        assert_eq!(IgnoreReason::parse("child: for `races`").tier, None);
    }

    #[test]
    fn finds_needs_in_any_clause() {
        for text in ["long: needs root, wrk", "slow; needs root, wrk; only waits"] {
            assert_eq!(IgnoreReason::parse(text).needs, ["root", "wrk"], "{text}");
        }
    }
}
