//! Reads attribute lists (RFC 8216, 4.2). They stay text, so unknown attributes reach players.

/// Attributes of a variant that name a group of renditions. Each is also the `TYPE` of that group.
pub(crate) const GROUPS: [&str; 4] = ["AUDIO", "VIDEO", "SUBTITLES", "CLOSED-CAPTIONS"];

/// The names and values of a list. Values keep their quotes.
pub(crate) fn pairs(list: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut is_quoted = false;
    let items = list.split(move |letter| {
        is_quoted ^= letter == '"';
        letter == ',' && !is_quoted
    });
    items.filter_map(|item| item.trim().split_once('='))
}

/// The value of `name`, without quotes.
pub(crate) fn attribute<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    pairs(list).find_map(|(key, value)| (key == name).then(|| value.trim_matches('"')))
}

/// Replaces each value with the result of `change`. `None` removes the attribute.
pub(crate) fn rewrite<'a>(
    list: &'a str,
    mut change: impl FnMut(&'a str, &'a str) -> Option<String>,
) -> String {
    let items =
        pairs(list).filter_map(|(key, value)| Some(format!("{key}={}", change(key, value)?)));
    items.collect::<Vec<_>>().join(",")
}

pub(crate) fn without(list: &str, names: &[&str]) -> String {
    rewrite(list, |key, value| {
        (!names.contains(&key)).then(|| value.to_owned())
    })
}
