//! The rules of the event gateway, free of I/O: events, filters, schemas, transforms, signatures and retries.
