//! The event gateway: CloudEvents over HTTP in, webhooks and live streams out.
