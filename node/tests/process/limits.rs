//! Limits on traffic and memory.
