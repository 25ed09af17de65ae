//! A replicated store.
