module kvs-client

go 1.19
