//! The page and the metrics of a node.
