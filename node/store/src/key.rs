//! The rows of a store's one replicated table, whose first byte tells their kind.
//!
//! | first byte | then | value |
//! |---|---|---|
//! | 0 | | the summary |
//! | 1 | a write's id | its outcome |
//! | 2 | a secret's name | revision and bytes |
//! | 3 | length of the bucket, bucket, key | revision and bytes |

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
}
