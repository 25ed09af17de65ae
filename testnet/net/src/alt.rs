//! Parses GT-ITM graphs in text form (`sgb2alt`), the usual topologies of the overlay literature.
//!
//! The file starts with a header line that gives the numbers of nodes and arcs. `VERTICES` is
//! followed by one line per node, starting with its index. `EDGES` is followed by one line `from to
//! length ..` per link. Further fields and blank lines are ignored. Lengths are round-trip
//! milliseconds, raised to at least 1. Of parallel links, the shortest is used.

use opus_model::{Graph, graph::NODES_MAX};
use thiserror::Error;

/// The text is not a connected GT-ITM graph. Line numbers start at 1.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AltError {
    /// A section is missing.
    #[error("no {0}: not a GT-ITM graph in alt form")]
    Missing(&'static str),
    /// A field is absent or not a number.
    #[error("line {line}: missing or invalid {field}")]
    Field {
        /// Line in the text.
        line: usize,
        /// Name of the expected field.
        field: &'static str,
    },
    /// A node index exceeds the header's count or is out of order.
    #[error("line {line}: node {node} is out of order or not below {nodes}")]
    NoSuchNode {
        /// Line in the text.
        line: usize,
        /// The invalid index.
        node: usize,
        /// Number of nodes according to the header.
        nodes: usize,
    },
    /// A length is negative, infinite or not a number.
    #[error("line {line}: a length is not a positive number")]
    Length {
        /// Line in the text.
        line: usize,
    },
    /// A count in the header does not match the content.
    #[error("found {found} {what}, but the header declares {expected}")]
    Count {
        /// Nodes or arcs.
        what: &'static str,
        /// In the text.
        found: usize,
        /// In the header.
        expected: usize,
    },
    /// The graph has too many nodes.
    #[error("{0} nodes: at most {NODES_MAX}")]
    TooMany(usize),
    /// The graph is not connected.
    #[error("the graph is not connected")]
    NotConnected,
}

enum Section {
    Header,
    Vertices,
    Edges,
}

/// Parses a graph. Errors: [`AltError`].
pub fn parse(text: &str) -> Result<Graph, AltError> {
    let mut part = Section::Header;
    let mut counts = None;
    let mut vertices = 0;
    let mut links: Vec<(usize, usize, f64)> = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let mut fields = line.split_whitespace();
        let Some(first) = fields.next() else { continue };
        match (first, &part) {
            ("VERTICES", Section::Header) => part = Section::Vertices,
            ("EDGES", Section::Vertices) => part = Section::Edges,
            (_, Section::Header) => counts = counts.or(header(first, fields)?),
            (_, Section::Vertices) => {
                let (nodes, _) = counts.ok_or(AltError::Missing("header"))?;
                let node = index(Some(first), number, "node")?;
                if node != vertices || node >= nodes {
                    return Err(AltError::NoSuchNode {
                        line: number,
                        node,
                        nodes,
                    });
                }
                vertices += 1;
            }
            (_, Section::Edges) => {
                let (nodes, _) = counts.ok_or(AltError::Missing("header"))?;
                links.push(edge(first, fields, number, nodes)?);
            }
        }
    }
    let (nodes, arcs) = counts.ok_or(AltError::Missing("header"))?;
    match part {
        Section::Header => return Err(AltError::Missing("VERTICES")),
        Section::Vertices => return Err(AltError::Missing("EDGES")),
        Section::Edges => {}
    }
    if vertices != nodes {
        return Err(AltError::Count {
            what: "nodes",
            found: vertices,
            expected: nodes,
        });
    }
    // GT-ITM lists each link once but counts both directions. Some converters count each link once.
    if arcs != 2 * links.len() && arcs != links.len() {
        return Err(AltError::Count {
            what: "arcs",
            found: 2 * links.len(),
            expected: arcs,
        });
    }
    let graph = graph_of(nodes, &links);
    if graph.is_connected() {
        Ok(graph)
    } else {
        Err(AltError::NotConnected)
    }
}

fn graph_of(nodes: usize, links: &[(usize, usize, f64)]) -> Graph {
    Graph::new(nodes, links).expect("ends and lengths were checked line by line")
}

/// Parses the numbers of nodes and arcs, if the line starts with them.
fn header<'a>(
    first: &str,
    mut fields: impl Iterator<Item = &'a str>,
) -> Result<Option<(usize, usize)>, AltError> {
    let numbers = (
        first.parse::<usize>(),
        fields.next().map(str::parse::<usize>),
    );
    match numbers {
        (Ok(nodes), Some(Ok(_))) if nodes > NODES_MAX => Err(AltError::TooMany(nodes)),
        (Ok(nodes), Some(Ok(arcs))) => Ok(Some((nodes, arcs))),
        _ => Ok(None),
    }
}

fn edge<'a>(
    from: &str,
    mut fields: impl Iterator<Item = &'a str>,
    line: usize,
    nodes: usize,
) -> Result<(usize, usize, f64), AltError> {
    let from = index(Some(from), line, "first node")?;
    let to = index(fields.next(), line, "second node")?;
    let length = fields.next().and_then(|field| field.parse::<f64>().ok());
    let length = length.ok_or(AltError::Field {
        line,
        field: "length",
    })?;
    let node = from.max(to);
    if node >= nodes {
        return Err(AltError::NoSuchNode { line, node, nodes });
    }
    if !(length >= 0.0 && length.is_finite()) {
        return Err(AltError::Length { line });
    }
    Ok((from, to, length.max(1.0)))
}

fn index(text: Option<&str>, line: usize, field: &'static str) -> Result<usize, AltError> {
    let number = text.and_then(|text| text.parse().ok());
    number.ok_or(AltError::Field { line, field })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SMALL: &str = "GRAPH (#nodes #edges id uu vv ww xx yy zz):\n3 6 transtub 219 3 5 1 \n\n\
        VERTICES (index name u v w x y z):\n0 T:0.0 70 132 \n1 T:0.1 22 70 \n2 S:0 1 1 \n\n\
        EDGES (from-node to-node length a b):\n0 1 7 2 \n1 2 0 1 \n0 1 5 2\n";

    #[test]
    fn a_small_graph_is_read() {
        let graph = parse(SMALL).unwrap();
        assert_eq!((graph.nodes(), graph.edges()), (3, 2));
        assert_eq!(graph.neighbours(1), [(0, 5.0), (2, 1.0)]);
    }

    #[test]
    fn errors_name_the_line() {
        let error = |from: &str, to: &str| {
            assert!(SMALL.contains(from));
            parse(&SMALL.replace(from, to)).unwrap_err().to_string()
        };
        assert_eq!(
            error("1 2 0 1", "1 3 0 1"),
            "line 11: node 3 is out of order or not below 3"
        );
        assert_eq!(
            error("1 2 0 1", "1 2"),
            "line 11: missing or invalid length"
        );
        assert_eq!(
            error("1 2 0 1", "1 x 0"),
            "line 11: missing or invalid second node"
        );
        assert_eq!(
            error("1 2 0 1", "1 2 -4"),
            "line 11: a length is not a positive number"
        );
        assert_eq!(
            error("1 2 0 1", "1 2 NaN"),
            "line 11: a length is not a positive number"
        );
        assert_eq!(
            error("1 T:0.1", "2 T:0.1"),
            "line 6: node 2 is out of order or not below 3"
        );
        assert_eq!(
            error("2 S:0 1 1 \n", ""),
            "found 2 nodes, but the header declares 3"
        );
        assert_eq!(
            error("0 1 5 2\n", ""),
            "found 4 arcs, but the header declares 6"
        );
        assert_eq!(error("1 2 0 1", "0 1 4 4"), "the graph is not connected");
        assert_eq!(
            error("3 6 transtub", "x"),
            "no header: not a GT-ITM graph in alt form"
        );
        assert_eq!(error("3 6 ", "100001 6 "), "100001 nodes: at most 100000");
        let (vertices, _) = SMALL.split_once("EDGES").unwrap();
        assert_eq!(parse(vertices), Err(AltError::Missing("EDGES")));
        assert_eq!(parse("3 6\n"), Err(AltError::Missing("VERTICES")));
        assert_eq!(parse(""), Err(AltError::Missing("header")));
    }

    proptest! {
        #[test]
        fn corrupt_text_gives_an_error_or_a_connected_graph(
            at in 0..SMALL.len(), length in 0..12_usize, with in "[0-9A-Z. \n-]{0,6}",
        ) {
            let mut text = SMALL.to_owned();
            text.replace_range(at..(at + length).min(SMALL.len()), &with);
            if let Ok(graph) = parse(&text) {
                prop_assert!(graph.is_connected());
            }
        }
    }
}
