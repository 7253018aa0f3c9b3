# An S3 server for backups in these tests. It keeps everything in memory.
FROM python:3.15-slim
RUN pip install --no-cache-dir --disable-pip-version-check 'moto[s3]>=5.2' flask flask-cors
# Do not interpret the host name as a bucket name.
ENV S3_IGNORE_SUBDOMAIN_BUCKETNAME=true
USER 65532:65532
CMD ["moto_server", "-H", "0.0.0.0", "-p", "9000"]
