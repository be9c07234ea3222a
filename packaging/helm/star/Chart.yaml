apiVersion: v2
name: star
description: A replicated, linearizable object store with an S3 gateway
type: application
version: 0.4.0
appVersion: 0.4.0
