//! The web console: its pages, and the HTTP API that they call.
