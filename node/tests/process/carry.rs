//! The policy `carry`, between real nodes.
