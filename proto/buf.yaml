# A `buf:lint:ignore` comment marks each released RPC that shares a message with another. Do not add more.
version: v2
lint:
  use: [STANDARD]
  # The peers' protocol and the disk formats are not an API, and their names are fixed.
  ignore_only:
    PACKAGE_VERSION_SUFFIX: [berth/internal]
    RPC_REQUEST_RESPONSE_UNIQUE: [berth/internal]
    RPC_REQUEST_STANDARD_NAME: [berth/internal]
    RPC_RESPONSE_STANDARD_NAME: [berth/internal]
