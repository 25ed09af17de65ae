//! The golden vectors: frames as bytes and as JSON, for this crate and for other languages.
//!
//! The files in `vectors/` are the source, and the code must reproduce them. Changing a vector
//! changes the wire format and needs a new protocol version.
//!
//! `from` is `client` or `node`. `rule` names the CDDL rule for the call's body, while the frame
//! itself always matches `frame`. `hex` is the frame with its length, and `value` is the item as
//! JSON.

use std::fs;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    body::{Body, Raw},
    message::{Code, frame},
    method::for_each_method,
};

/// The directory of the files.
pub const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/vectors");

/// One valid frame.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Vector {
    /// A description of the case.
    pub name: String,
    /// `client` or `node`.
    pub from: String,
    /// The CDDL rule for the call's body. Absent for frames without a method.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// The frame with its length.
    pub hex: String,
    /// The item.
    pub value: Value,
}

/// Bytes that a node refuses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Malformed {
    /// A description of the defect.
    pub name: String,
    /// Whether HELLO and WELCOME come before it.
    pub after_hello: bool,
    /// What the client sends, lengths included.
    pub hex: String,
    /// The ERR's call; 0 ends the connection.
    pub call: u32,
    /// The ERR's code, for a connection of role `app`.
    pub code: Code,
}

/// The Rust types of one method's bodies.
#[derive(Clone, Copy, Debug)]
pub struct BodyTypes {
    /// The method's name.
    pub method: &'static str,
    /// Decodes parameters and encodes them again. `None`: they are invalid.
    pub params: fn(&Raw) -> Option<Raw>,
    /// The same for a result or a stream item.
    pub reply: fn(&Raw) -> Option<Raw>,
}

macro_rules! all_types {
    ($($method:ident, $name:literal, $role:ident, $app:ident, $shape:ident,
        $params:ty => $body:ty;)*) => {{
        use crate::message::*;
        &[$(types::<$params, $body>($name),)* types::<IpcSchema, String>("ipc.schema")]
    }};
}

/// The types of all methods.
pub const TYPES: &[BodyTypes] = for_each_method!(all_types);

/// Returns the name and content of each file, sorted by name.
pub fn files() -> Vec<(String, String)> {
    let entries = fs::read_dir(DIRECTORY).expect("the crate includes its vectors");
    let mut files = Vec::new();
    for entry in entries.flatten() {
        let content = fs::read_to_string(entry.path()).expect("the vectors are text files");
        files.push((entry.file_name().to_string_lossy().into_owned(), content));
    }
    files.sort();
    files
}

const fn types<P: Body, R: Body>(method: &'static str) -> BodyTypes {
    BodyTypes {
        method,
        params: |raw| {
            let deadline_ms = frame::common(&raw.0).ok()?.deadline_ms;
            Some(frame::params(&raw.get::<P>().ok()?, deadline_ms))
        },
        reply: |raw| Some(Raw::of(&raw.get::<R>().ok()?)),
    }
}
