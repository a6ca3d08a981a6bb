package com.microsoft.azure.sdk.iot.service.methods;

/** A stub of iot-service-client 2.1.10. */
public final class DirectMethodRequestOptions {
    private DirectMethodRequestOptions() { }

    public static native Builder builder();

    public interface Builder {
        Builder methodConnectTimeoutSeconds(int seconds);

        Builder methodResponseTimeoutSeconds(int seconds);

        DirectMethodRequestOptions build();
    }
}
