FROM python:3.14.8-slim-bookworm
COPY . /src
RUN pip install --no-cache-dir -c /src/constraints.txt "/src[cluster,export,notify]" \
 && rm -rf /src \
 && install -d -o nobody -g nogroup /var/lib/foglearn
USER nobody
ENTRYPOINT ["fog-coordinator"]
