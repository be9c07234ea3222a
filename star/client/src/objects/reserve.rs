//! Writes that may use the space that servers reserve for freeing space.

use bytes::Bytes;
use star_core::{
    ErrorCode,
    message::{ObjectRequest, Response},
};

use crate::{ClientError, StarClient};

impl StarClient {
    /// Sends a `Put` or a `Hold`, and asks for the reserve if it is refused for lack of space.
    pub(super) async fn call_with_reserve(
        &self,
        request: ObjectRequest,
        value: Bytes,
    ) -> Result<Response, ClientError> {
        let attempt = || async {
            match self.call(request.clone().using_reserve(false).with_value(value.clone())).await {
                Err(error) if error.has_code(ErrorCode::NoSpace) => {
                    self.call(request.clone().using_reserve(true).with_value(value.clone())).await
                }
                result => result,
            }
        };
        self.inner.no_space_in_reserve.run(attempt).await
    }
}
