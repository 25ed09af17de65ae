//! Switches that let a test disable a protocol rule, to show that the rule matters. Outside tests,
//! all rules are always enabled.

/// A rule that tests can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// RTT estimates are clipped to the bounds from landmarks and the triangle inequality.
    Clip,
    /// A parent switch must not push a descendant over its delay bound.
    Slack,
}

#[cfg(test)]
thread_local! {
    /// The rule that is disabled on this thread.
    static BROKEN: std::cell::Cell<Option<Rule>> = const { std::cell::Cell::new(None) };
}

/// Whether `rule` is disabled.
#[cfg(test)]
pub(crate) fn is_broken(rule: Rule) -> bool {
    BROKEN.get() == Some(rule)
}

/// Always `false` outside tests.
#[cfg(not(test))]
pub(crate) const fn is_broken(_: Rule) -> bool {
    false
}

/// Runs `run` with `broken` as the only disabled rule.
#[cfg(test)]
pub(crate) fn with<T>(broken: Option<Rule>, run: impl FnOnce() -> T) -> T {
    let before = BROKEN.replace(broken);
    let result = run();
    BROKEN.set(before);
    result
}
