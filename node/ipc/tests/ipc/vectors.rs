//! Checks the golden vectors against the code and the CDDL schema.

use std::{collections::BTreeMap, fs, path::Path};

use bytes::{Bytes, BytesMut};
use opus_ipc::{
    Method, Raw, json,
    message::{FromClient, FromNode},
    method::SCHEMA,
    serve::Peer,
    vectors::{DIRECTORY, Malformed, TYPES, Vector, files},
    wire,
};
use serde_json::json;

use crate::{
    cddl::Schema,
    desk::{Bare, server, unhex},
};

/// The valid frames by the name of their file, without `.json`.
fn vectors() -> BTreeMap<String, Vec<Vector>> {
    let mut vectors = BTreeMap::new();
    for (name, text) in files() {
        let stem = name.strip_suffix(".json").unwrap();
        if stem != "malformed" {
            vectors.insert(stem.to_owned(), serde_json::from_str(&text).unwrap());
        }
    }
    vectors
}

/// The item of a vector's frame.
fn item(vector: &Vector) -> Bytes {
    Bytes::from(unhex(&vector.hex)).slice(4..)
}

/// The parameters, the result or the stream item in a frame.
fn body(vector: &Vector) -> Option<Raw> {
    if vector.from == "client" {
        let FromClient::Req { params, .. } = FromClient::read(&item(vector)).unwrap() else {
            return None;
        };
        return Some(params);
    }
    match FromNode::read(&item(vector)).unwrap() {
        FromNode::Res { result: body, .. } | FromNode::Item { item: body, .. } => Some(body),
        FromNode::Welcome(_)
        | FromNode::Err { .. }
        | FromNode::End { .. }
        | FromNode::Goaway(_) => None,
    }
}

/// To add a vector, write its `hex`, and let `cargo xtask vectors` derive its `value`.
#[test]
fn committed_values_match_their_bytes() {
    for (stem, mut vectors) in vectors() {
        let mut lines = Vec::new();
        for vector in &mut vectors {
            vector.value = json::from_raw(&Raw(item(vector))).unwrap();
            lines.push(serde_json::to_string(vector).unwrap());
        }
        // One vector per line, so that a diff shows the changed one.
        let content = format!("[\n{}\n]\n", lines.join(",\n"));
        let path = Path::new(DIRECTORY).join(format!("{stem}.json"));
        if std::env::var_os("OPUS_VECTORS_WRITE").is_some() {
            fs::write(&path, &content).unwrap();
        }
        let kept = fs::read_to_string(&path).unwrap();
        assert!(kept == content, "{stem}: run `cargo xtask vectors`");
    }
}

#[test]
fn message_types_reproduce_every_body() {
    for (method, vectors) in vectors() {
        for vector in vectors {
            let Some(body) = body(&vector) else {
                continue;
            };
            let types = TYPES.iter().find(|types| types.method == method).unwrap();
            let again = match vector.from.as_str() {
                "client" => (types.params)(&body),
                _ => (types.reply)(&body),
            };
            assert_eq!(again, Some(body), "{method}: {}", vector.name);
        }
    }
}

#[test]
fn every_method_has_three_vectors_or_more() {
    let vectors = vectors();
    for name in Method::ALL.iter().map(|method| method.name()) {
        let of = &vectors[name];
        assert!(of.len() >= 3, "{name}");
        assert!(of.iter().any(|vector| vector.from == "client"));
        assert!(of.iter().any(|vector| vector.from == "node"));
    }
}

#[test]
fn every_vector_round_trips_exactly() {
    for vector in vectors().into_values().flatten() {
        let bytes = unhex(&vector.hex);
        let mut buffer = BytesMut::from(&bytes[..]);
        let item = wire::split(&mut buffer, wire::FRAME_MAX).unwrap().unwrap();
        assert!(buffer.is_empty());
        let mut again = BytesMut::new();
        if vector.from == "client" {
            FromClient::read(&item).unwrap().write(&mut again);
        } else {
            FromNode::read(&item).unwrap().write(&mut again);
        }
        assert_eq!(again, bytes, "{}", vector.name);
    }
}

/// Whether `item` obeys `rule`.
fn obeys(schema: &Schema, rule: &str, item: &Bytes) -> Result<(), String> {
    let value = cbor4ii::serde::from_slice(item).map_err(|error| error.to_string())?;
    schema.obeys(rule, &value)
}

#[test]
fn every_vector_obeys_the_cddl() {
    let schema = Schema::parse(SCHEMA);
    for (file, vectors) in vectors() {
        for vector in vectors {
            let name = format!("{file}: {}", vector.name);
            assert_eq!(obeys(&schema, "frame", &item(&vector)), Ok(()), "{name}");
            assert_eq!(vector.rule.is_some(), body(&vector).is_some(), "{name}");
            if let Some((rule, body)) = vector.rule.as_ref().zip(body(&vector)) {
                assert_eq!(obeys(&schema, rule, &body.0), Ok(()), "{name}");
            }
        }
    }
}

#[test]
fn the_cddl_refuses_what_it_should() {
    let schema = Schema::parse(SCHEMA);
    for (rule, value) in [
        ("node.drain.p", json!({"ms": "soon"})),
        ("app.attach.p", json!({"app": "x"})),
        ("app.attach.p", json!({"app": "x", "as": "king"})),
        ("frames.send.p", json!({"att": 1, "data": "text"})),
        ("frames.recv.i", json!([{"hex": "00"}, 1, 0, {"hex": ""}])),
        ("membership.watch.i", json!({"synced": false})),
    ] {
        let item = json::to_raw(&value).unwrap();
        assert!(obeys(&schema, rule, &item.0).is_err(), "{rule}: {value}");
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_vectors_get_expected_codes() {
    let text = fs::read_to_string(Path::new(DIRECTORY).join("malformed.json")).unwrap();
    let all: Vec<Malformed> = serde_json::from_str(&text).unwrap();
    assert!(all.len() >= 40, "{}", all.len());
    let (_, server) = server();
    for case in all {
        let mut bare = if case.after_hello {
            Bare::open(&server, Peer::app()).await
        } else {
            Bare::connect(&server, Peer::app(), 64 << 10)
        };
        bare.bytes(&unhex(&case.hex)).await;
        let mut answer = bare.frame().await.unwrap();
        while let FromNode::Res { .. } = answer {
            answer = bare.frame().await.unwrap();
        }
        let FromNode::Err { call, fault } = answer else {
            panic!("{}: {answer:?}", case.name);
        };
        assert_eq!(
            (call, fault.code),
            (case.call, case.code),
            "{}: {fault}",
            case.name
        );
        if case.call == 0 {
            assert!(bare.frame().await.is_none(), "{}: not closed", case.name);
        } else {
            bare.call(1_000, "ipc.schema", json!({})).await;
            let goes_on = bare.frame().await;
            assert!(
                matches!(goes_on, Some(FromNode::Res { call: 1_000, .. })),
                "{}",
                case.name
            );
        }
    }
}
