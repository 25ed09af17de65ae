//! The rows of a store's one replicated table, whose first byte tells their kind.
//!
//! | first byte | then | value |
//! |---|---|---|
//! | 0 | | the summary |
//! | 1 | a write's id | its outcome |
//! | 2 | a secret's name | revision and bytes |
//! | 3 | length of the bucket, bucket, key | revision and bytes |

use std::ops::Bound;

use bytes::Bytes;
use opus_ipc::message::{
    Code, Fault,
    state::{BUCKET_BYTES_MAX, KEY_BYTES_MAX},
};
use serde::{Deserialize, Serialize};

pub(crate) const SUMMARY_ROW: u8 = 0;
pub(crate) const OUTCOME_ROW: u8 = 1;
pub(crate) const SECRET_ROW: u8 = 2;
const ENTRY_ROW: u8 = 3;

const BUCKET_DEFAULT: &str = "default";

/// A key in its bucket, or the name of a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct EntryKey {
    /// `None`: a secret.
    #[serde(rename = "b")]
    pub(crate) bucket: Option<String>,
    #[serde(rename = "k")]
    pub(crate) name: String,
}

/// The rows between two others.
#[derive(Clone, Debug)]
pub(crate) struct RowRange {
    first: Bound<Bytes>,
    end: Bytes,
    /// Whether a reader needs more than the keys.
    pub(crate) has_values: bool,
}

impl RowRange {
    /// All but the summary, which is current only in memory.
    pub(crate) fn replicated() -> Self {
        Self {
            first: Bound::Included(Bytes::from_static(&[OUTCOME_ROW])),
            end: Bytes::from_static(&[u8::MAX]),
            has_values: true,
        }
    }

    /// All secrets and keys.
    pub(crate) fn entries() -> Self {
        Self {
            first: Bound::Included(Bytes::from_static(&[SECRET_ROW])),
            ..Self::replicated()
        }
    }

    /// The keys that begin with `prefix`, and follow `after`.
    pub(crate) fn of(prefix: &EntryKey, after: Option<&EntryKey>) -> Self {
        Self::under(&prefix.row()).after(&after.map_or_default(EntryKey::row))
    }

    /// The rows that begin with the row of a key.
    pub(crate) fn under(prefix: &[u8]) -> Self {
        Self {
            first: Bound::Included(Bytes::copy_from_slice(prefix)),
            // No text has this byte.
            end: [prefix, &[u8::MAX]].concat().into(),
            has_values: true,
        }
    }

    /// The part that follows `row`.
    pub(crate) fn after(&self, row: &[u8]) -> Self {
        let mut rest = self.clone();
        if *row >= *self.end {
            rest.first = Bound::Included(self.end.clone());
        } else if self.contains(row) {
            rest.first = Bound::Excluded(Bytes::copy_from_slice(row));
        }
        rest
    }

    pub(crate) fn contains(&self, row: &[u8]) -> bool {
        std::ops::RangeBounds::<[u8]>::contains(&self.bounds(), row)
    }

    pub(crate) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (
            self.first.as_ref().map(|row| &row[..]),
            Bound::Excluded(&self.end),
        )
    }
}

impl EntryKey {
    /// A key as a program names it.
    pub(crate) fn in_bucket(bucket: Option<&str>, name: String) -> Self {
        let bucket = bucket.filter(|bucket| !bucket.is_empty());
        let bucket = Some(bucket.unwrap_or(BUCKET_DEFAULT).to_owned());
        Self { bucket, name }
    }

    pub(crate) const fn secret(name: String) -> Self {
        Self { bucket: None, name }
    }

    pub(crate) fn from_row(row: &[u8]) -> Option<Self> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();

        match row {
            [SECRET_ROW, name @ ..] => Some(Self::secret(text(name)?)),
            [ENTRY_ROW, length, rest @ ..] => {
                let (bucket, name) = rest.split_at_checked(usize::from(*length))?;
                Some(Self {
                    bucket: Some(text(bucket)?),
                    name: text(name)?,
                })
            }
            _ => None,
        }
    }

    pub(crate) const fn is_secret(&self) -> bool {
        self.bucket.is_none()
    }

    pub(crate) fn row(&self) -> Vec<u8> {
        let Some(bucket) = &self.bucket else {
            return [&[SECRET_ROW], self.name.as_bytes()].concat();
        };

        let length = u8::try_from(bucket.len()).unwrap_or(u8::MAX);
        let head = [ENTRY_ROW, length];
        [&head, bucket.as_bytes(), self.name.as_bytes()].concat()
    }

    /// Errors: `too_large`.
    pub(crate) fn check(&self) -> Result<(), Fault> {
        let bucket = self.bucket.as_ref().map_or(0, String::len);
        check_size("the bytes of a bucket's name", bucket, BUCKET_BYTES_MAX)?;
        check_size("the bytes of a key", self.name.len(), KEY_BYTES_MAX)
    }
}

/// Errors: `too_large`, if `count` of `what` exceeds `limit`.
pub(crate) fn check_size(what: &str, count: usize, limit: usize) -> Result<(), Fault> {
    if count > limit {
        let message = format!("{what} are limited to {limit}, but these are {count}");
        return Err(Fault::new(Code::TooLarge, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_keep_buckets_and_secrets_apart() {
        let key = |bucket, name: &str| EntryKey::in_bucket(Some(bucket), name.to_owned());
        let keys = [
            key("a", "bc"),
            key("ab", "c"),
            EntryKey::secret("abc".into()),
        ];

        for key in &keys {
            assert_eq!(EntryKey::from_row(&key.row()).as_ref(), Some(key));
        }
        assert!(!keys[1].row().starts_with(&key("a", "").row()));
        assert_eq!(key("", "x"), key("default", "x"));
        assert_eq!(EntryKey::from_row(&[ENTRY_ROW, 9, b'a']), None);
    }

    #[test]
    fn range_has_the_keys_of_its_prefix_after_a_key() {
        let key = |name: &str| EntryKey::in_bucket(None, name.to_owned());
        for (after, expected) in [
            ("", &["b", "bb", "b\u{10ffff}"][..]),
            ("b", &["bb", "b\u{10ffff}"]),
            ("d", &[]),
        ] {
            let range = RowRange::of(&key("b"), Some(&key(after)));
            let mut names = vec!["a", "b", "bb", "b\u{10ffff}", "c"];
            names.retain(|name| range.contains(&key(name).row()));
            assert_eq!(names, expected);
        }
    }
}
