//! Both ends of every connection: TLS, certificates, roles and limits.
