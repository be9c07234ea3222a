//! The errors that a client sees.

use hyper::StatusCode;
use star_client::{ClientError, ErrorCode};

pub(crate) type Result<T, E = S3Error> = std::result::Result<T, E>;

const REPAIR: &str = "Run `star restore BACKUP --damaged`";

macro_rules! codes {
    ($($code:ident: $status:ident,)*) => {
        /// S3's error codes. A variant's name is the code's text.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Code {
            $($code,)*
        }

        impl Code {
            pub(crate) fn status(self) -> StatusCode {
                match self {
                    $(Self::$code => StatusCode::$status,)*
                }
            }
        }
    };
}

codes! {
    AccessDenied: FORBIDDEN,
    AuthorizationHeaderMalformed: BAD_REQUEST,
    AuthorizationQueryParametersError: BAD_REQUEST,
    BadDigest: BAD_REQUEST,
    BucketAlreadyOwnedByYou: CONFLICT,
    BucketNotEmpty: CONFLICT,
    EntityTooLarge: BAD_REQUEST,
    EntityTooSmall: BAD_REQUEST,
    ExpiredToken: BAD_REQUEST,
    IncompleteBody: BAD_REQUEST,
    InternalError: INTERNAL_SERVER_ERROR,
    InvalidAccessKeyId: FORBIDDEN,
    InvalidArgument: BAD_REQUEST,
    InvalidBucketName: BAD_REQUEST,
    InvalidBucketState: CONFLICT,
    InvalidDigest: BAD_REQUEST,
    InvalidPart: BAD_REQUEST,
    InvalidPartOrder: BAD_REQUEST,
    InvalidPolicyDocument: BAD_REQUEST,
    InvalidRange: RANGE_NOT_SATISFIABLE,
    InvalidRequest: BAD_REQUEST,
    InvalidRetentionPeriod: BAD_REQUEST,
    InvalidTag: BAD_REQUEST,
    InvalidToken: BAD_REQUEST,
    InvalidURI: BAD_REQUEST,
    KeyTooLongError: BAD_REQUEST,
    MalformedPOSTRequest: BAD_REQUEST,
    MalformedPolicy: BAD_REQUEST,
    MalformedXML: BAD_REQUEST,
    MaxMessageLengthExceeded: BAD_REQUEST,
    MaxPostPreDataLengthExceededError: BAD_REQUEST,
    MetadataConfigurationNotFound: NOT_FOUND,
    MetadataTooLarge: BAD_REQUEST,
    MethodNotAllowed: METHOD_NOT_ALLOWED,
    MissingContentLength: LENGTH_REQUIRED,
    NoSuchBucket: NOT_FOUND,
    NoSuchBucketPolicy: NOT_FOUND,
    NoSuchCORSConfiguration: NOT_FOUND,
    NoSuchConfiguration: NOT_FOUND,
    NoSuchKey: NOT_FOUND,
    NoSuchLifecycleConfiguration: NOT_FOUND,
    NoSuchObjectLockConfiguration: NOT_FOUND,
    NoSuchPublicAccessBlockConfiguration: NOT_FOUND,
    NoSuchTagSet: NOT_FOUND,
    NoSuchUpload: NOT_FOUND,
    NoSuchVersion: NOT_FOUND,
    NoSuchWebsiteConfiguration: NOT_FOUND,
    NotImplemented: NOT_IMPLEMENTED,
    ObjectLockConfigurationNotFoundError: NOT_FOUND,
    OperationAborted: CONFLICT,
    OwnershipControlsNotFoundError: NOT_FOUND,
    PreconditionFailed: PRECONDITION_FAILED,
    QuotaExceeded: FORBIDDEN,
    ReplicationConfigurationNotFoundError: NOT_FOUND,
    RequestHeaderSectionTooLarge: BAD_REQUEST,
    RequestTimeTooSkewed: FORBIDDEN,
    RequestTimeout: BAD_REQUEST,
    ServerSideEncryptionConfigurationNotFoundError: NOT_FOUND,
    SignatureDoesNotMatch: FORBIDDEN,
    SlowDown: SERVICE_UNAVAILABLE,
    XAmzContentSHA256Mismatch: BAD_REQUEST,
}

impl Code {
    pub(crate) fn because(self, message: impl Into<String>) -> S3Error {
        S3Error {
            code: self,
            message: message.into(),
            headers: Vec::new(),
            is_no_space: false,
            is_damaged: false,
            is_forbidden: false,
            may_be_new_secret: false,
        }
    }
}

/// Returns the error with this [`Code`] and formatted message, unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $code:ident, $($message:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err($crate::error::Code::$code.because(format!($($message)+)));
        }
    };
}
pub(crate) use ensure;

/// Why an S3 operation failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{code:?}: {message}")]
pub struct S3Error {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// Further headers of the response.
    pub(crate) headers: Vec<(&'static str, String)>,
    /// Whether the servers have refused a write for lack of space. An earlier attempt without a response may still take effect.
    pub(crate) is_no_space: bool,
    /// Whether a value is damaged at every server.
    pub(crate) is_damaged: bool,
    /// Whether the key of the client behind the gateway's library lacks a right.
    pub(crate) is_forbidden: bool,
    /// Whether a wrong signature names one of the cluster's keys, which may have got a secret since the last poll.
    pub(crate) may_be_new_secret: bool,
}

impl S3Error {
    pub(crate) fn unsupported(feature: impl std::fmt::Display) -> Self {
        Code::NotImplemented.because(format!("Star does not support {feature}"))
    }

    /// Returns the reason, without S3's error code.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Returns whether the operation is known to have had no effect.
    pub fn is_refusal(&self) -> bool {
        self.code.status().is_client_error()
    }

    /// Returns whether the servers have refused a request because the client's key lacks a right.
    pub fn is_forbidden_by_servers(&self) -> bool {
        self.is_forbidden
    }

    /// Returns an error that is no [refusal](Self::is_refusal).
    pub(crate) fn into_server_error(self) -> Self {
        let code = if self.code.status().is_server_error() { self.code } else { Code::InternalError };
        Self { code, is_no_space: false, ..self }
    }

    /// Names the key that it is about.
    pub(crate) fn about(self, key: &str) -> Self {
        self.map_message(|why| format!("{key:?}: {why}"))
    }

    pub(crate) fn map_message(self, change: impl FnOnce(&str) -> String) -> Self {
        Self { message: change(&self.message), ..self }
    }

    /// If a value is damaged, names it as the object `bucket/key`, or as a version of it.
    pub(crate) fn while_reading(self, object: &str, version_id: Option<&str>) -> Self {
        if !self.is_damaged {
            return self;
        }
        let (what, alternative) = match version_id {
            Some(id) => (format!("version {id} of {object:?}"), "delete that version"),
            None => (format!("the object {object:?}"), "write it again or delete it"),
        };
        Self {
            message: format!("{what} is damaged at every server. {REPAIR}. Without a backup, {alternative}"),
            ..self
        }
    }

    pub(crate) fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

impl From<ClientError> for S3Error {
    fn from(error: ClientError) -> Self {
        if error.has_code(ErrorCode::Damaged) && !error.is_index_damage() {
            // The server's message may name the key of a record.
            let message =
                format!("a value that the request needs is damaged at every server; `star backup` names it. {REPAIR}");
            return Self { is_damaged: true, ..Code::InternalError.because(message) };
        }
        let is_transient = error.retry() || error.has_code(ErrorCode::NoSpace) || is_replaced(&error);
        let code = match error {
            _ if is_transient => Code::SlowDown,
            _ if error.has_code(ErrorCode::TooLarge) => Code::InvalidRequest,
            _ => Code::InternalError,
        };
        let is_forbidden = error.has_code(ErrorCode::Forbidden);
        Self { is_no_space: error.has_code(ErrorCode::NoSpace), is_forbidden, ..code.because(error.to_string()) }
    }
}

/// Returns whether a copy failed because its source has changed, or its fence has ended.
pub(crate) fn is_replaced(error: &ClientError) -> bool {
    error.has_code(ErrorCode::Replaced) || error.has_code(ErrorCode::Incomplete)
}
