"""The messages and gRPC stubs of the public API, for services that the SDK does not wrap. The build generates them."""
