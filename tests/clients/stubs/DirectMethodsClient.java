package com.microsoft.azure.sdk.iot.service.methods;

/** A stub of iot-service-client 2.1.10. */
public class DirectMethodsClient {
    public DirectMethodsClient(String connection) { }

    public native Response invoke(String device, String method, DirectMethodRequestOptions options) throws Exception;

    public interface Response { Integer getStatus(); }
}
