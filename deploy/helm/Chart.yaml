apiVersion: v2
name: berth
description: A replicated directory of IoT devices and their Azure IoT hubs
version: 0.10.0
# The image has no shell, so the preStop hook needs the `sleep` action.
kubeVersion: ">=1.30.0-0"
