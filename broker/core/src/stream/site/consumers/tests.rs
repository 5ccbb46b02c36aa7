//! Consumers across a promotion.
