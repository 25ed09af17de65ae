//! The page and the metrics.
