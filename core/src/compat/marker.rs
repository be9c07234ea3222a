//! The parts of messages by which a receiver knows their kind, where only text reaches it: over the wire, in a log, or in a type that
//! cannot gain a field. Inside a process, pass an enum or a field instead.

use std::fmt;

/// A part of a message that programs look for, also those of other releases. Its text never changes.
///
/// The sender formats it into its message, and may reword the rest. The receiver calls [`Self::is_in`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    /// The cluster refuses a client without a key.
    KeyRequired,
    /// A server refuses the certificate of a connection that it had accepted.
    CertificateRefused,
    /// A certificate may have expired. It is part of [`Self::CertificateRefused`].
    CertificateExpired,
    /// The server runs, but the TLS handshake has failed.
    TlsFailed,
    /// An attempt to connect took too long. The C library uses this text too.
    TimedOut,
    /// No DNS server has responded. It contains [`Self::TimedOut`].
    DnsTimedOut,
    /// Nothing listens at an address. Only the C library writes this.
    ConnectionRefused,
    /// A server cannot decode a request, and has no error code for that. Only `postcard` writes this.
    UnknownRequest,
    /// A server has no memory now to join the chunks of one more object.
    AssemblyRefused,
    /// The key index is damaged at a key, and not only its value.
    IndexDamaged,
    /// A refusal for lack of space already has advice.
    DeleteObjects,
    /// A join makes no progress.
    JoinStalled,
    /// The control plane is older than a server's data.
    LostState,
    /// A server's name is registered with another store, which may have the last copy of some objects.
    StoreElsewhere,
    /// The control plane, or one of its members, does not respond.
    NoResponse,
    /// A call names another control plane than the member's.
    OtherPlane,
    /// A server has no embedded control plane.
    NotAMember,
    /// A Raft call has reached a member of another group.
    OtherGroup,
    /// A Raft call is for an earlier store of the member.
    OtherStore,
    /// A backup omits an object, because no server had an intact copy.
    ObjectDamaged,
    /// A log line reports the progress of loading a journal.
    LoadProgress,
    /// A log line says that a server has joined its cluster. `starstore/__main__.py` repeats the text, and the field `addr` after it.
    Serving,
    /// A server cannot bind its address. `starstore/__main__.py` repeats the text.
    AddressInUse,
    /// Triton quotes an error of `starstore/triton.py` about an input.
    ModelInput,
    /// Triton quotes an error of `starstore/triton.py` about a missing object.
    ModelObject,
    /// Triton quotes the Python package's `FormatError`.
    ModelFormat,
    /// A server warns that its lease is too short for the network.
    ShortLease,
    /// A server warns that its clock differs from those of others.
    ClockSkew,
    /// A server has refused one attempt of a write. A client that knows of others removes this claim.
    NotApplied,
}

/// Where a message has its marker.
enum Place {
    Anywhere,
    AnywhereInAnyCase,
    Start,
    Whole,
}

impl Marker {
    const fn definition(self) -> (Place, &'static str) {
        use Place::{Anywhere, AnywhereInAnyCase, Start, Whole};
        match self {
            Self::KeyRequired => (Start, "this cluster requires keys"),
            Self::CertificateRefused => {
                (Whole, "the certificate has expired, or is not that of a server of this cluster")
            }
            Self::CertificateExpired => (Anywhere, "certificate has expired"),
            Self::TlsFailed => (Anywhere, "TLS failed: "),
            Self::TimedOut => (Anywhere, "timed out"),
            Self::DnsTimedOut => (Anywhere, "DNS lookup timed out"),
            Self::ConnectionRefused => (Anywhere, "Connection refused"),
            Self::UnknownRequest => (Anywhere, "Serde Deserialization Error"),
            Self::AssemblyRefused => (Anywhere, "is assembling too many large responses"),
            Self::IndexDamaged => (Start, "the key index "),
            Self::DeleteObjects => (AnywhereInAnyCase, "Delete objects"),
            Self::JoinStalled => (Anywhere, "no progress"),
            Self::LostState => (Anywhere, "the control plane lost its state"),
            Self::StoreElsewhere => (Anywhere, "Move that store here"),
            Self::NoResponse => (Anywhere, "respond"),
            Self::OtherPlane => (Anywhere, "belongs to another control plane"),
            Self::NotAMember => (Anywhere, "is not a member of the control plane"),
            Self::OtherGroup => (Whole, "this member belongs to another Raft group, or has a different configuration"),
            Self::OtherStore => (Whole, "the request is for a store that this member has lost"),
            Self::ObjectDamaged => (Start, "it was damaged at every server"),
            Self::LoadProgress => (Anywhere, "loading the journal:"),
            Self::Serving => (Anywhere, "serving"),
            Self::AddressInUse => (Anywhere, "is in use by another process"),
            Self::ModelInput => (Anywhere, "StarError: input"),
            Self::ModelObject => (Anywhere, "StarError: there is no object"),
            Self::ModelFormat => (Anywhere, "FormatError: "),
            Self::ShortLease => (Anywhere, "is too short for the round trip"),
            Self::ClockSkew => (Start, "its clock is "),
            Self::NotApplied => (Start, "the write was not applied: "),
        }
    }

    /// Returns the exact text.
    pub const fn text(self) -> &'static str {
        self.definition().1
    }

    /// Returns whether a message has this marker in its place.
    pub fn is_in(self, message: &str) -> bool {
        match self.definition() {
            (Place::Anywhere, text) => message.contains(text),
            (Place::AnywhereInAnyCase, text) => message.to_lowercase().contains(&text.to_lowercase()),
            (Place::Start, text) => message.starts_with(text),
            (Place::Whole, text) => message == text,
        }
    }

    /// Returns whether an error quotes a message with this marker, in any place.
    pub(crate) fn is_quoted_in(self, error: &str) -> bool {
        error.contains(self.text())
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

/// Returns whether a refusal is about keys or certificates. Every such error must have one of these words.
pub(crate) fn is_about_credentials(refusal: &str) -> bool {
    ["key", "certificate", "TLS"].iter().any(|word| refusal.contains(word))
}

/// Returns whether an error names a setting, as `[section] key`.
pub fn names_setting(error: &str) -> bool {
    error.contains("] ")
}

#[cfg(test)]
mod tests {
    use super::{Marker::*, *};

    #[test]
    fn the_texts_are_those_that_other_releases_send_and_look_for() {
        for (marker, text) in [
            (KeyRequired, "this cluster requires keys"),
            (CertificateRefused, "the certificate has expired, or is not that of a server of this cluster"),
            (CertificateExpired, "certificate has expired"),
            (TlsFailed, "TLS failed: "),
            (TimedOut, "timed out"),
            (DnsTimedOut, "DNS lookup timed out"),
            (ConnectionRefused, "Connection refused"),
            (UnknownRequest, "Serde Deserialization Error"),
            (AssemblyRefused, "is assembling too many large responses"),
            (IndexDamaged, "the key index "),
            (DeleteObjects, "Delete objects"),
            (JoinStalled, "no progress"),
            (LostState, "the control plane lost its state"),
            (StoreElsewhere, "Move that store here"),
            (NoResponse, "respond"),
            (OtherPlane, "belongs to another control plane"),
            (NotAMember, "is not a member of the control plane"),
            (OtherGroup, "this member belongs to another Raft group, or has a different configuration"),
            (OtherStore, "the request is for a store that this member has lost"),
            (ObjectDamaged, "it was damaged at every server"),
            (LoadProgress, "loading the journal:"),
            (Serving, "serving"),
            (AddressInUse, "is in use by another process"),
            (ModelInput, "StarError: input"),
            (ModelObject, "StarError: there is no object"),
            (ModelFormat, "FormatError: "),
            (ShortLease, "is too short for the round trip"),
            (ClockSkew, "its clock is "),
            (NotApplied, "the write was not applied: "),
        ] {
            assert_eq!(marker.to_string(), text);
            assert!(marker.is_in(text), "{marker:?}");
        }
    }

    #[test]
    fn a_marker_counts_only_in_its_place() {
        assert!(IndexDamaged.is_in("the key index of star 1 is damaged"));
        assert!(!IndexDamaged.is_in("the value of \"the key index \" is damaged"));
        assert!(!OtherStore.is_in(&format!("{OtherStore}.")));
        assert!(DeleteObjects.is_in("the store is full; delete objects"));
        let quoted = format!("a:1: {KeyRequired}");
        assert!(KeyRequired.is_quoted_in(&quoted) && !KeyRequired.is_in(&quoted));
    }

    #[test]
    fn markers_imply_the_wider_kinds() {
        assert!(CertificateExpired.is_in(CertificateRefused.text()) && TimedOut.is_in(DnsTimedOut.text()));
        assert!([KeyRequired, CertificateRefused, TlsFailed].iter().all(|one| is_about_credentials(one.text())));
    }

    #[test]
    fn the_libraries_still_write_their_markers() {
        let error = crate::message::from_postcard::<crate::message::RequestBody>(&[0x7f]).unwrap_err();
        assert!(UnknownRequest.is_in(&error), "{error}");
        assert!(ConnectionRefused.is_in(&std::io::Error::from(rustix::io::Errno::CONNREFUSED).to_string()));
    }
}
