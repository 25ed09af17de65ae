//! Commands that would leak or lose something refuse, or keep it.
