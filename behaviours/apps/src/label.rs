//! The rules for the short names of applications, regions and groups.

use crate::error::SpecError;

/// The words that no machine, group or claim may have as its name.
pub const RESERVED_NAMES: [&str; 5] = ["members", "anyone", "owner", "all", "any"];

/// Checks that an application or region name is a DNS label of at most 32 characters.
pub(crate) fn check_label(field: &str, text: &str) -> Result<(), SpecError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let problem = if text.is_empty() || text.len() > 32 {
        "must have 1 to 32 letters"
    } else if !text.bytes().all(is_allowed) {
        "may only have a-z, 0-9 and -"
    } else if text.starts_with('-') || text.ends_with('-') {
        "must not begin or end with -"
    } else {
        return Ok(());
    };
    Err(SpecError::field(field, problem))
}

/// Returns whether an application may have this name.
pub fn is_short_name(name: &str) -> bool {
    check_label("name", name).is_ok()
}

/// Returns whether a group may have this name: a short name that is not reserved, and no peer id.
pub fn is_group_name(name: &str) -> bool {
    is_short_name(name) && !RESERVED_NAMES.contains(&name) && !name.contains("12d3k")
}
